// Uses the Mutex and the Election of etcd's client on connections that overload a node, and prints counts as JSON.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	ctx, config := context.Background(), clientv3.Config{Endpoints: os.Args[1:], Logger: zap.NewNop()}
	var clients []*clientv3.Client
	for i := 0; i < 4; i++ {
		clients = append(clients, must(clientv3.New(config)))
	}
	var guard sync.Mutex
	counts := map[string]int{}
	count := func(name string, err error) bool {
		guard.Lock()
		defer guard.Unlock()
		if err == rpctypes.ErrTooManyRequests {
			name += " refused"
		} else if err != nil {
			name += ": " + err.Error()
		}
		counts[name]++
		return err == nil
	}
	holder, waiter := must(concurrency.NewSession(clients[0])), must(concurrency.NewSession(clients[1]))
	var users sync.WaitGroup
	overloaded := make(chan struct{})
	for i := 0; i < 20; i++ {
		lock, office, delay := fmt.Sprint("held/m", i), fmt.Sprint("held/e", i), time.Duration(i)*150*time.Millisecond
		mutex, election := concurrency.NewMutex(holder, lock), concurrency.NewElection(holder, office)
		must(0, mutex.Lock(ctx))
		must(0, election.Campaign(ctx, "holder"))
		users.Go(func() {
			<-overloaded
			time.Sleep(delay)
			count("unlock", mutex.Unlock(ctx))
			count("resign", election.Resign(ctx))
		})
		patient, cancel := context.WithTimeout(ctx, 120*time.Second)
		defer cancel()
		users.Go(func() {
			if next := concurrency.NewMutex(waiter, lock); count("lock", next.Lock(patient)) {
				count("unlock of a waiter", next.Unlock(ctx))
			}
		})
		users.Go(func() {
			if next := concurrency.NewElection(waiter, office); count("campaign", next.Campaign(patient, "waiter")) {
				count("resign of a waiter", next.Resign(ctx))
			}
		})
	}
	held := func() int {
		return int(must(clients[2].Get(ctx, "held/", clientv3.WithPrefix(), clientv3.WithCountOnly())).Count)
	}
	for held() < 80 {
		time.Sleep(100 * time.Millisecond)
	}

	var puts []clientv3.Op
	for i := 0; i < 50; i++ {
		puts = append(puts, clientv3.OpPut(fmt.Sprint("load/", i), "v"))
	}
	load, stop := context.WithCancel(ctx)
	var writers sync.WaitGroup
	noteRefusal := sync.OnceFunc(func() { close(overloaded) })
	for i := 0; i < 4000; i++ {
		client := clients[i%len(clients)]
		writers.Go(func() {
			for load.Err() == nil {
				_, err := client.Txn(ctx).Then(puts...).Commit()
				count("load", err)
				if err == rpctypes.ErrTooManyRequests {
					noteRefusal()
					time.Sleep(300 * time.Millisecond)
				}
			}
		})
	}
	users.Wait()
	stop()
	writers.Wait()
	counts["keys left"] = held()
	must(0, json.NewEncoder(os.Stdout).Encode(counts))
}
