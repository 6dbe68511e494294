package main

import (
	"encoding/binary"
	"fmt"
	"log"
	"strings"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// This file measures the watchers of one key, as ../src/watching.rs does.

const (
	timestampBytes    = 8
	lastEventsTimeout = 20 * time.Second
)

// watchRun is one measurement. The value of each put contains its start, as the time since epoch.
type watchRun struct {
	// Each run has its own key, and its watchers stay idle afterwards, because the client in the
	// process of a member deadlocks if it cancels hundreds of watchers together.
	key   string
	epoch time.Time
	// Puts that start before from are part of the warm-up. No put starts after to.
	from, to       time.Duration
	isPaced        bool
	puts, received atomic.Int64
}

func measureWatchers(name string, clients []*clientv3.Client) {
	isPaced := strings.HasSuffix(name, "-paced")
	writerCounts := numbers(*callerCounts)
	if isPaced {
		writerCounts = []int{1}
	}
	for _, watchers := range numbers(*watcherCounts) {
		for _, writers := range writerCounts {
			run := watchRun{key: fmt.Sprint(name, "/", watchers, "/", writers), isPaced: isPaced}
			run.measure(name, clients, watchers, writers)
		}
	}
}

func (r *watchRun) measure(name string, clients []*clientv3.Client, watchers, writers int) {
	var channels []clientv3.WatchChan
	for number := range watchers {
		client := clients[number%len(clients)]
		channel := client.Watch(ctx, r.key, clientv3.WithCreatedNotify())
		<-channel
		channels = append(channels, channel)
	}
	r.epoch = time.Now()
	r.from = 200*time.Millisecond + seconds(*warm)
	r.to = r.from + seconds(*span)
	delays := make(chan histogram)
	go func() {
		all, _ := collect(watchers, func(number int, own histogram) { r.receive(channels[number], own) })
		delays <- all
	}()
	written := make(chan histogram)
	go func() {
		all, _ := collect(writers, func(number int, own histogram) { r.write(clients[number%len(clients)], own) })
		written <- all
	}()

	time.Sleep(r.from - time.Since(r.epoch))
	meter := startMeter()
	before := r.received.Load()
	puts := <-written
	events, elapsed := r.received.Load()-before, time.Since(r.epoch)-r.from
	wanted := r.puts.Load() * int64(watchers)
	for stopped := time.Now(); r.received.Load() < wanted && time.Since(stopped) < lastEventsTimeout; {
		time.Sleep(time.Millisecond)
	}
	must(clients[0].Delete(ctx, r.key))
	more := fields{
		"watchers": watchers, "ops": events,
		"puts_per_s": float64(puts.TotalCount()) / elapsed.Seconds(),
		"put_p50_us": puts.percentileUs(50), "put_p99_us": puts.percentileUs(99),
	}
	if r.received.Load() != wanted {
		more["errors"], more["first_error"] = 1, "wrong number of events"
	}
	meter.print(name, writers, <-delays, elapsed, more)
}

func (r *watchRun) write(client *clientv3.Client, latencies histogram) {
	value := make([]byte, max(*valueBytes, timestampBytes))
	for next := time.Now(); ; {
		if r.isPaced {
			next = next.Add(seconds(1 / *rate))
			sleepUntil(next)
		}
		begun := time.Since(r.epoch)
		if begun > r.to {
			return
		}
		binary.BigEndian.PutUint64(value, uint64(begun))
		must(client.Put(ctx, r.key, string(value)))
		r.puts.Add(1)
		if begun >= r.from {
			latencies.add(time.Since(r.epoch) - begun)
		}
	}
}

// receive returns when the key is deleted.
func (r *watchRun) receive(channel clientv3.WatchChan, delays histogram) {
	var last int64
	for response := range channel {
		now := time.Since(r.epoch)
		for _, event := range response.Events {
			if event.Type == clientv3.EventTypeDelete {
				return
			}
			if event.Kv.ModRevision <= last {
				log.Panicf("received an event of revision %d after %d", event.Kv.ModRevision, last)
			}
			last = event.Kv.ModRevision
			if begun := time.Duration(binary.BigEndian.Uint64(event.Kv.Value)); begun >= r.from {
				delays.add(now - begun)
			}
		}
		r.received.Add(int64(len(response.Events)))
	}
}
