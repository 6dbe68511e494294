package main

import (
	"context"
	"log"
	"strconv"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// This file measures the hot keys that ../src/counter.rs describes.

// counterKey is the key of the counter, and the name of its lock.
const counterKey = "visits"

func measureHotRecord(name string, clients []*clientv3.Client) {
	for _, callers := range numbers(*callerCounts) {
		measureCounter(name, "STM", clients[0], callers, func(number int) error {
			return incrementWithSTM(clients[number%len(clients)])
		})
		measureCounter(name, "compare-and-set", clients[0], callers, func(number int) error {
			return incrementWithLoop(clients[number%len(clients)])
		})
	}
}

func measureLockedCounter(name string, clients []*clientv3.Client) {
	for _, callers := range numbers(*callerCounts) {
		sessions := make([]*concurrency.Session, callers)
		inParallel(callers, func(number int) {
			sessions[number] = must(concurrency.NewSession(clients[number%len(clients)]))
		})
		measureCounter(name, "", clients[0], callers, func(number int) error {
			return incrementLocked(ctx, newCounterLock(sessions[number]))
		})
		inParallel(callers, func(number int) { check(sessions[number].Close()) })
	}
}

// measureCounter runs callers in a closed loop, and checks that each commit has counted once.
func measureCounter(name, method string, client *clientv3.Client, callers int, increment func(int) error) {
	must(client.Put(ctx, counterKey, "0"))
	var commits atomic.Int64
	measure(name, callers, func(own *caller) error {
		check(increment(own.number))
		commits.Add(1)
		return nil
	}, func() fields { return fields{"method": method} })
	if readCounter(client) != commits.Load() {
		log.Panic("the counter differs from the number of commits")
	}
}

func incrementWithSTM(client *clientv3.Client) error {
	_, err := concurrency.NewSTM(client, func(stm concurrency.STM) error {
		stm.Put(counterKey, successor(stm.Get(counterKey)))
		return nil
	})
	return err
}

// incrementWithLoop needs no round trip to a quorum for a read. Its first read is serializable, and
// a transaction that fails returns the current value.
func incrementWithLoop(client *clientv3.Client) error {
	seen := must(client.Get(ctx, counterKey, clientv3.WithSerializable())).Kvs
	for {
		// A follower may not have applied the creation of the counter yet.
		revision, value := int64(0), "0"
		if len(seen) > 0 {
			revision, value = seen[0].ModRevision, string(seen[0].Value)
		}
		unchanged := clientv3.Compare(clientv3.ModRevision(counterKey), "=", revision)
		put := clientv3.OpPut(counterKey, successor(value))
		response, err := client.Txn(ctx).If(unchanged).Then(put).Else(clientv3.OpGet(counterKey)).Commit()
		if err != nil || response.Succeeded {
			return err
		}
		seen = response.Responses[0].GetResponseRange().Kvs
	}
}

func newCounterLock(session *concurrency.Session) callerLock {
	return callerLock{concurrency.NewMutex(session, counterKey), session.Client()}
}

// incrementLocked is the handler of the guide to locks. After an error, the lock may still be held.
func incrementLocked(request context.Context, lock callerLock) error {
	if err := lock.Lock(request); err != nil {
		return err
	}
	// The member has applied the release of the previous holder, so this read is current.
	read, err := lock.client.Get(request, counterKey, clientv3.WithSerializable())
	if err != nil {
		return err
	}
	select {
	case <-time.After(milliseconds(*workMs)):
	case <-request.Done():
		return request.Err()
	}
	put := clientv3.OpPut(counterKey, successor(string(read.Kvs[0].Value)))
	response, err := lock.client.Txn(request).If(lock.IsOwner()).Then(put, clientv3.OpDelete(lock.Key())).Commit()
	return expect(err, func() bool { return response.Succeeded })
}

func successor(value string) string {
	return strconv.Itoa(must(strconv.Atoi(value)) + 1)
}

func readCounter(client *clientv3.Client) int64 {
	return must(strconv.ParseInt(string(must(client.Get(ctx, counterKey)).Kvs[0].Value), 10, 64))
}
