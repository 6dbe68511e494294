package main

import (
	"context"
	"fmt"
	"log"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc/metadata"
)

// This file measures the overload of a lock that ../src/overload.rs describes.

const deadline = 500 * time.Millisecond

// sessionPool contains the idle sessions of a client. Two mutexes with the same session do not
// exclude each other, so a request needs its own. The pool saves it the grant of a lease.
type sessionPool chan *concurrency.Session

func newSessionPool(client *clientv3.Client, size int) sessionPool {
	pool := make(sessionPool, size)
	inParallel(size, func(int) { pool <- must(concurrency.NewSession(client)) })
	return pool
}

// serve runs a request, and calls succeed if the request succeeds before its deadline.
func (pool sessionPool) serve(arrival time.Time, succeed func()) {
	session := <-pool
	defer func() { pool <- session }()
	// Other metadata gives the session its own watch stream. In the process of a member, a stream
	// deadlocks if many of its watchers are cancelled together.
	own := metadata.AppendToOutgoingContext(ctx, "session", fmt.Sprint(session.Lease()))
	request, cancel := context.WithDeadline(own, arrival.Add(deadline))
	defer cancel()
	lock := newCounterLock(session)
	err := incrementLocked(request, lock)
	if err == nil {
		succeed()
		return
	}
	// A member can notice the deadline slightly before its client does.
	if time.Since(arrival) < deadline-10*time.Millisecond {
		log.Panic(err)
	}
	// Lock deletes its key only if the deadline passes while it waits for its turn.
	if lock.Key() != "\x00" {
		must(lock.client.Delete(ctx, lock.Key()))
	}
}

func measureOverload(name string, clients []*clientv3.Client) {
	must(clients[0].Put(ctx, counterKey, "0"))
	var pools []sessionPool
	for _, client := range clients {
		// A request keeps its session beyond its deadline, until its key is deleted.
		pools = append(pools, newSessionPool(client, int(*rate*3*deadline.Seconds())/len(clients)+1))
	}

	var group sync.WaitGroup
	var results sync.Mutex
	var successes int64
	latencies := newHistogram()
	meter := startMeter()
	start := time.Now()
	from, to := start.Add(seconds(*warm)), start.Add(seconds(*warm+*span))
	requests := 0
	for arrival := start; arrival.Before(to); arrival = start.Add(seconds(float64(requests) / *rate)) {
		time.Sleep(time.Until(arrival))
		pool := pools[requests%len(pools)]
		requests++
		group.Go(func() {
			pool.serve(arrival, func() {
				ended := time.Now()
				results.Lock()
				defer results.Unlock()
				successes++
				if ended.After(from) && ended.Before(to) {
					latencies.add(ended.Sub(arrival))
				}
			})
		})
	}
	group.Wait()
	commits := readCounter(clients[0])
	if commits < successes {
		log.Panic("the counter is below the number of successes")
	}
	meter.print(name, 0, latencies, seconds(*span), fields{
		"concurrency": nil, "rate": *rate, "requests": requests, "successes": successes, "commits": commits,
	})
	for _, pool := range pools {
		inParallel(cap(pool), func(int) { check((<-pool).Close()) })
	}
}
