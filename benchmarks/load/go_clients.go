// Many of etcd's clients, each with TLS, a session and a watch: go_clients ADDRESS CA_FILE COUNT
//
// Each line of the input names an action, which all perform at once. The reply is a line of JSON with the failures.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"os"
	"strconv"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
)

const sessionSeconds = 10

// So that this process, which shares the machine, has time for the keepalives of the earlier clients.
var connecting = make(chan bool, 100)

type member struct {
	key      string
	revision int64
	client   *clientv3.Client
	session  *concurrency.Session
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func (m *member) act(action string, config clientv3.Config) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	switch action {
	case "connect":
		connecting <- true
		m.client = must(clientv3.New(config))
		m.session = must(concurrency.NewSession(m.client, concurrency.WithTTL(sessionSeconds)))
		events := m.client.Watch(context.Background(), m.key)
		go func() {
			for range events {
			}
		}()
		<-connecting
	case "swap":
		unchanged := clientv3.Compare(clientv3.ModRevision(m.key), "=", m.revision)
		response, err := m.client.Txn(ctx).If(unchanged).Then(clientv3.OpPut(m.key, "v")).Commit()
		if err != nil {
			return err
		}
		m.revision = response.Header.Revision
	case "mutex":
		mutex := concurrency.NewMutex(m.session, "locks/"+m.key)
		if err := mutex.Lock(ctx); err != nil {
			return err
		}
		return mutex.Unlock(ctx)
	case "hold":
		time.Sleep(sessionSeconds * time.Second)
	}
	return nil
}

func main() {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile(os.Args[2])))
	config := clientv3.Config{Endpoints: os.Args[1:2], TLS: &tls.Config{RootCAs: roots}, Logger: zap.NewNop()}
	members := make([]member, must(strconv.Atoi(os.Args[3])))
	for number := range members {
		members[number].key = fmt.Sprint("crowd/", number)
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
		failures := map[string]int{}
		for number, err := range outcomes {
			select {
			case <-members[number].session.Done():
				failures["sessions lost so far"]++
			default:
			}
			if err == rpctypes.ErrTooManyRequests {
				failures["refused"]++
			} else if err != nil {
				failures[err.Error()]++
			}
		}
		fmt.Println(string(must(json.Marshal(failures))))
	}
}
