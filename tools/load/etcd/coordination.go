package main

import (
	"context"
	"encoding/binary"
	"fmt"
	"math/rand"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func (c *cluster) watches(writerCounts []int, rate int) {
	for _, count := range numbers(*watchers) {
		for _, writers := range writerCounts {
			c.watch(count, writers, rate)
		}
	}
}

// watch measures watchers of one key. A value contains the time at which its put began.
// With a rate of 0, the writers run in a closed loop.
func (c *cluster) watch(count, writers, rate int) {
	watching, cancel := context.WithCancel(ctx)
	defer cancel()
	var clients []*clientv3.Client
	for range max(*streams, 1) {
		clients = append(clients, c.newClient())
	}
	// One watcher at a time, because the in-process client can block otherwise.
	var channels []clientv3.WatchChan
	for number := range count {
		channel := clients[number%len(clients)].Watch(watching, "watch", clientv3.WithCreatedNotify())
		<-channel
		channels = append(channels, channel)
	}
	start := time.Now().Add(seconds(*warm))
	end := start.Add(seconds(*span))
	var received, puts atomic.Int64
	eventLatencies, putLatencies := make(chan histogram), make(chan histogram)
	go func() {
		eventLatencies <- collect(count, func(number int, latencies histogram) {
			for response := range channels[number] {
				now := time.Now()
				for _, event := range response.Events {
					if put := time.Unix(0, int64(binary.BigEndian.Uint64(event.Kv.Value))); put.After(start) {
						latencies.add(now.Sub(put))
					}
				}
				received.Add(int64(len(response.Events)))
			}
		})
	}()
	go func() {
		putLatencies <- collect(writers, func(_ int, latencies histogram) {
			value := make([]byte, *valueBytes)
			for next := time.Now(); time.Now().Before(end); puts.Add(1) {
				if rate > 0 {
					next = next.Add(time.Second / time.Duration(rate))
					time.Sleep(time.Until(next))
				}
				begun := time.Now()
				binary.BigEndian.PutUint64(value, uint64(begun.UnixNano()))
				must(c.client.Put(ctx, "watch", string(value)))
				if begun.After(start) {
					latencies.add(time.Since(begun))
				}
			}
		})
	}()
	time.Sleep(time.Until(start))
	meter, before := startMeter(), received.Load()
	written := <-putLatencies
	events, elapsed := received.Load()-before, time.Since(start)
	missing := func() int64 { return puts.Load()*int64(count) - received.Load() }
	for missing() > 0 && time.Since(end) < 20*time.Second {
		time.Sleep(time.Millisecond)
	}
	cancel()
	name := "watch-same"
	if rate > 0 {
		name += "-paced"
	}
	meter.print(name, writers, <-eventLatencies, elapsed, fields{
		"watchers": count, "streams": len(clients), "events_missing": missing(),
		// Events that arrive after the last put do not count for the rate.
		"ops": events, "ops_per_s": float64(events) / elapsed.Seconds(),
		"puts_per_s": float64(written.TotalCount()) / elapsed.Seconds(),
		"put_p50_us": written.percentileUs(50), "put_p99_us": written.percentileUs(99),
	})
}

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

// leaseExpiry measures how long after its TTL the key of each lease is deleted.
func (c *cluster) leaseExpiry() {
	const ttlSeconds = 10
	deletions := c.newClient().Watch(ctx, "lease/", clientv3.WithPrefix(), clientv3.WithFilterPut())
	due := make([]time.Time, *leases)
	forEach(*leases, 64, func(number int) {
		lease := must(c.client.Grant(ctx, ttlSeconds))
		due[number] = time.Now().Add(ttlSeconds * time.Second)
		must(c.client.Put(ctx, fmt.Sprint("lease/", number), "x", clientv3.WithLease(lease.ID)))
	})
	meter, lateness, early := startMeter(), newHistogram(), 0
	var first time.Time
	for lateness.TotalCount() < int64(*leases) {
		for _, event := range (<-deletions).Events {
			if first.IsZero() {
				first = time.Now()
			}
			late := time.Since(due[must(strconv.Atoi(strings.TrimPrefix(string(event.Kv.Key), "lease/")))])
			if late < 0 {
				early++
			}
			lateness.add(late)
		}
	}
	more := fields{"leases": *leases, "early": early, "drain_s": time.Since(first).Seconds()}
	meter.print("lease-expiry", 64, lateness, time.Since(first), more)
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
