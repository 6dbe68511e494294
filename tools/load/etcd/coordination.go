package main

import (
	"context"
	"fmt"
	"math/rand"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func (c *cluster) leaseCalls() {
	var lock sync.Mutex
	var ids []clientv3.LeaseID
	for _, callers := range numbers(*callerCounts) {
		measure("lease-grant", callers, func(*caller) error {
			lease, err := c.client.Grant(ctx, 3600)
			if err == nil {
				lock.Lock()
				defer lock.Unlock()
				ids = append(ids, lease.ID)
			}
			return err
		}, nil)
	}
	for _, callers := range numbers(*callerCounts) {
		measure("lease-keepalive-once", callers, func(own *caller) error {
			_, err := c.client.KeepAliveOnce(ctx, ids[own.random.Intn(len(ids))])
			return err
		}, nil)
	}
	meter := startMeter()
	latencies := forEach(len(ids), 64, func(number int) { must(c.client.Revoke(ctx, ids[number])) })
	meter.print("lease-revoke", 64, latencies, time.Since(meter.begun), nil)
}

func (c *cluster) locks() {
	run := func(name string, callers, locks int) {
		var mutexes []*concurrency.Mutex
		for number := range callers {
			session := must(concurrency.NewSession(c.newClient(), concurrency.WithTTL(60)))
			defer session.Close()
			mutexes = append(mutexes, concurrency.NewMutex(session, fmt.Sprint("mutex/", number%locks)))
		}
		measure(name, callers, func(own *caller) error {
			if err := mutexes[own.number].Lock(ctx); err != nil {
				return err
			}
			return mutexes[own.number].Unlock(ctx)
		}, nil)
	}
	run("mutex-uncontended", 1, 1)
	run("mutex-uncontended", 16, 16)
	run("mutex-contended", 16, 1)
}

// failover stops the leader, and measures the time until another member acknowledges a put.
func (c *cluster) failover() {
	if *members < 3 {
		panic("failover requires --members 3 or more")
	}
	meter, latencies := startMeter(), newHistogram()
	var times []int64
	for range *failovers {
		leader := c.leader()
		must(leader.client.Put(ctx, "probe", "x"))
		time.Sleep(time.Duration(500+rand.Intn(1000)) * time.Millisecond)
		begun := time.Now()
		leader.etcd.Server.HardStop()
		c.putAtOthers(leader)
		latencies.add(time.Since(begun))
		times = append(times, time.Since(begun).Milliseconds())
		leader.etcd.Close()
		time.Sleep(100 * time.Millisecond)
		leader.start()
	}
	slices.Sort(times)
	meter.print("failover-kill", 1, latencies, time.Since(meter.begun), fields{
		"median_ms": times[len(times)/2], "min_ms": times[0], "max_ms": times[len(times)-1],
	})
}

// putAtOthers starts a put at each other member every 5 ms, until one of them succeeds.
func (c *cluster) putAtOthers(stopped *member) {
	probing, succeed := context.WithCancel(ctx)
	defer succeed()
	for probing.Err() == nil {
		for _, m := range c.members {
			if client := m.client; m != stopped {
				go func() {
					if _, err := client.Put(probing, "probe", "x"); err == nil {
						succeed()
					}
				}()
			}
		}
		select {
		case <-probing.Done():
		case <-time.After(5 * time.Millisecond):
		}
	}
}
