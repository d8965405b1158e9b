// Package launch asks launcher.py for server processes, which are raftkv or etcd.
package launch

import (
	"encoding/json"
	"fmt"
	"io"
	"net"
	"os"
	"sync/atomic"
	"syscall"
	"time"
)

// Spec describes a server. A zero value means the server's default.
type Spec struct {
	Name, Folder, Host        string
	Peers                     map[string]string // hosts by name, if there are several members
	CertFile, KeyFile, CAFile string
	ElectionMs, ProgressMs    int64
	MaxTxnOps, MaxBytes       uint
	TokenSeconds              uint
	QuotaBytes                int64
	RelayAddsTLS              bool   // the server has a certificate, but the clients of the test use plain text
	Tenant                    string // name, password and namespace of a user; etcd stays open
}

// IsRaftkv is false for the control.
var IsRaftkv = os.Getenv("SERVER") == "raftkv"

// Process is a running server. Done is closed when it has ended.
type Process struct {
	Pid  int
	Done chan struct{}
}

// Start returns before the server listens.
func Start(spec Spec) (*Process, error) {
	launcher, err := net.Dial("unix", os.Getenv("LAUNCHER"))
	if err != nil {
		return nil, err
	}
	process := &Process{Done: make(chan struct{})}
	request := []any{os.Getenv("SERVER"), os.Getenv("SERVER_LOG"), syscall.Getpgrp(), spec}
	if err = json.NewEncoder(launcher).Encode(request); err == nil {
		err = json.NewDecoder(launcher).Decode(&process.Pid)
	}
	go func() {
		io.Copy(io.Discard, launcher)
		launcher.Close()
		close(process.Done)
	}()
	return process, err
}

// Kill waits for the end of the process.
func (p *Process) Kill() {
	select {
	case <-p.Done:
	default:
		syscall.Kill(p.Pid, syscall.SIGKILL)
		<-p.Done
	}
}

var hosts atomic.Int32

// NewHost returns a loopback address that no other running server has, so that all can use the same ports.
func NewHost() string {
	return fmt.Sprintf("%s.%d", os.Getenv("SUBNET"), 1+hosts.Add(1)%250)
}

// Await repeats a check until it succeeds. The runner limits the time of a test.
func Await(check func() bool) {
	for !check() {
		time.Sleep(25 * time.Millisecond)
	}
}

// Listens returns whether an address accepts connections.
func Listens(network, address string) bool {
	connection, err := net.Dial(network, address)
	if err == nil {
		connection.Close()
	}
	return err == nil
}
