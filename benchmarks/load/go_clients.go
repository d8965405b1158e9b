// Many of etcd's clients, each with TLS, a session and a watch: go_clients ADDRESS CA_FILE COUNT
//
// Each line of the input names an action, which all perform at once. The reply is a line of JSON with the failures,
// and with the swaps that "load" was served.
package main

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"os"
	"runtime/debug"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
)

const (
	sessionSeconds = 10
	holders        = 10 // the first clients release a mutex during "load", instead of swapping
	loadTime       = 30 * time.Second
	unlockAfter    = 10 * time.Second
	unlockDeadline = 5 * time.Second
)

var served atomic.Int64

// So that this process, which shares the machine, has time for the keepalives of the earlier clients.
var connecting = make(chan bool, 100)

type member struct {
	key      string
	revision int64
	client   *clientv3.Client
	session  *concurrency.Session
	isHolder bool
	mutex    *concurrency.Mutex
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func (m *member) swap(ctx context.Context, key string, revision *int64) error {
	unchanged := clientv3.Compare(clientv3.ModRevision(key), "=", *revision)
	response, err := m.client.Txn(ctx).If(unchanged).Then(clientv3.OpPut(key, "v")).Commit()
	if err == nil {
		*revision = response.Header.Revision
	}
	return err
}

// Keeps two swaps under way, and pauses for a second after an error. Returns the last error.
func (m *member) load(ctx context.Context) error {
	ends, outcomes := time.Now().Add(loadTime), make(chan error)
	for _, key := range []string{m.key, m.key + "/second"} {
		go func(key string) {
			var revision int64
			var last error
			for time.Now().Before(ends) {
				if err := m.swap(ctx, key, &revision); err != nil {
					last = err
					time.Sleep(time.Second)
				} else if time.Now().Before(ends) {
					served.Add(1)
				}
			}
			outcomes <- last
		}(key)
	}
	return cmp.Or(<-outcomes, <-outcomes)
}

func (m *member) act(action string, config clientv3.Config) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	switch action {
	case "connect":
		connecting <- true
		m.client = must(clientv3.New(config))
		m.session = must(concurrency.NewSession(m.client, concurrency.WithTTL(sessionSeconds)))
		m.mutex = concurrency.NewMutex(m.session, "locks/"+m.key)
		events := m.client.Watch(context.Background(), m.key)
		go func() {
			for range events {
			}
		}()
		<-connecting
	case "swap":
		return m.swap(ctx, m.key, &m.revision)
	case "mutex":
		if err := m.mutex.Lock(ctx); err != nil {
			return err
		}
		return m.mutex.Unlock(ctx)
	case "lock":
		if m.isHolder {
			must(0, m.mutex.Lock(ctx))
		}
	case "load":
		if !m.isHolder {
			return m.load(ctx)
		}
		time.Sleep(unlockAfter)
		soon, cancel := context.WithTimeout(ctx, unlockDeadline)
		defer cancel()
		if err := m.mutex.Unlock(soon); err != nil {
			return fmt.Errorf("unlock: %w", err)
		}
	case "hold":
		time.Sleep(sessionSeconds * time.Second)
	}
	return nil
}

func main() {
	// One collection for all clients would stop them together for seconds, which ends sessions with any server.
	debug.SetGCPercent(-1)
	debug.SetMemoryLimit(8 << 30)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile(os.Args[2])))
	config := clientv3.Config{Endpoints: os.Args[1:2], TLS: &tls.Config{RootCAs: roots}, Logger: zap.NewNop()}
	members := make([]member, must(strconv.Atoi(os.Args[3])))
	for number := range members {
		members[number].key = fmt.Sprint("crowd/", number)
		members[number].isHolder = number < holders
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var all sync.WaitGroup
		outcomes := make([]error, len(members))
		for number := range members {
			all.Add(1)
			go func(number int) {
				defer all.Done()
				outcomes[number] = members[number].act(lines.Text(), config)
			}(number)
		}
		all.Wait()
		counts := map[string]int{}
		for number, err := range outcomes {
			select {
			case <-members[number].session.Done():
				counts["sessions lost so far"]++
			default:
			}
			if err == rpctypes.ErrTooManyRequests {
				counts["refused"]++
			} else if err != nil {
				counts[err.Error()]++
			}
		}
		if count := served.Swap(0); count > 0 {
			counts["swaps served"] = int(count)
		}
		fmt.Println(string(must(json.Marshal(counts))))
	}
}
