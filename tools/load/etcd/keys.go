package main

import (
	"fmt"
	"math/rand"
	"os"
	"path/filepath"
	"runtime/debug"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// The options of linearizable and of serializable reads.
var readOptions = map[string][]clientv3.OpOption{"lin": nil, "ser": {clientv3.WithSerializable()}}

func (c *cluster) put(own *caller) error {
	_, err := c.client.Put(ctx, key(own.random.Intn(*keys)), own.value)
	return err
}

func (c *cluster) get(kind string) func(*caller) error {
	return func(own *caller) error {
		response, err := c.client.Get(ctx, key(own.random.Intn(*keys)), readOptions[kind]...)
		return expect(err, func() bool { return len(response.Kvs) == 1 })
	}
}

func (c *cluster) puts() {
	c.fill(*keys, key)
	for _, callers := range numbers(*callerCounts) {
		measure("put", callers, c.put, nil)
	}
}

func (c *cluster) gets(kind string) {
	c.fill(*keys, key)
	c.flushBackends()
	for _, callers := range numbers(*callerCounts) {
		measure("get-"+kind, callers, c.get(kind), nil)
	}
}

// getsUnderWrites measures 16 readers while puts arrive at a fixed rate.
func (c *cluster) getsUnderWrites() {
	c.fill(*keys, key)
	for _, kind := range []string{"ser", "lin"} {
		for _, rate := range []int{100, 1000, 5000} {
			c.flushBackends()
			var stop atomic.Bool
			var done atomic.Int64
			begun, pending, value := time.Now(), make(chan struct{}, 256), newValue()
			go func() {
				for next := begun; !stop.Load(); next = next.Add(time.Second / time.Duration(rate)) {
					time.Sleep(time.Until(next))
					pending <- struct{}{}
					go func() {
						if _, err := c.client.Put(ctx, key(rand.Intn(*keys)), value); err == nil {
							done.Add(1)
						}
						<-pending
					}()
				}
			}()
			measure("get-"+kind+"-under-writes", 16, c.get(kind), func() fields {
				stop.Store(true)
				reached := float64(done.Load()) / time.Since(begun).Seconds()
				return fields{"offered_puts_per_s": rate, "puts_per_s": reached}
			})
		}
	}
}

// range1000 reads 1,000 keys. The range has an end, so that etcd does not count all later keys.
func (c *cluster) range1000(own *caller, options ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	first := own.random.Intn(*keys - 1000)
	options = append([]clientv3.OpOption{clientv3.WithRange(key(first + 1000))}, options...)
	return c.client.Get(ctx, key(first), options...)
}

func (c *cluster) ranges() {
	c.fill(*keys, key)
	c.flushBackends()
	for _, callers := range []int{1, 16} {
		for _, kind := range []string{"ser", "lin"} {
			measure("range1000-"+kind, callers, func(own *caller) error {
				response, err := c.range1000(own, readOptions[kind]...)
				return expect(err, func() bool { return len(response.Kvs) == 1000 })
			}, nil)
		}
	}
}

func (c *cluster) counts() {
	c.fill(*keys, key)
	c.flushBackends()
	countOnly, serializable := clientv3.WithCountOnly(), clientv3.WithSerializable()
	measure(fmt.Sprint("count-prefix-", *keys), 1, func(*caller) error {
		response, err := c.client.Get(ctx, "bench/", clientv3.WithPrefix(), countOnly, serializable)
		return expect(err, func() bool { return response.Count == int64(*keys) })
	}, nil)
	measure("count-range-1000", 1, func(own *caller) error {
		response, err := c.range1000(own, countOnly, serializable)
		return expect(err, func() bool { return response.Count == 1000 })
	}, nil)
}

func (c *cluster) modRevision(key string) int64 {
	return must(c.client.Get(ctx, key)).Kvs[0].ModRevision
}

func (c *cluster) compareAndSet(key string, revision int64, value string) (*clientv3.TxnResponse, error) {
	unchanged := clientv3.Compare(clientv3.ModRevision(key), "=", revision)
	return c.client.Txn(ctx).If(unchanged).Then(clientv3.OpPut(key, value)).Commit()
}

func (c *cluster) comparesAndSets() {
	c.fill(*keys, key)
	for _, callers := range numbers(*callerCounts) {
		revisions := make([]int64, callers)
		for number := range revisions {
			revisions[number] = c.modRevision(key(number))
		}
		measure("txn-cas", callers, func(own *caller) error {
			response, err := c.compareAndSet(key(own.number), revisions[own.number], own.value)
			return expect(err, func() bool {
				revisions[own.number] = response.Header.Revision
				return response.Succeeded
			})
		}, nil)
	}
	// All callers change one key. An operation includes its retries.
	var tries, successes atomic.Int64
	measure("txn-cas-contended", 16, func(own *caller) error {
		defer successes.Add(1)
		for {
			tries.Add(1)
			response, err := c.compareAndSet(key(0), c.modRevision(key(0)), own.value)
			if err != nil || response.Succeeded {
				return err
			}
		}
	}, func() fields {
		return fields{"tries_per_success": float64(tries.Load()) / float64(successes.Load())}
	})
}

func (c *cluster) deletes() {
	key := func(number int) string { return fmt.Sprintf("del/%028d", number) }
	for _, callers := range numbers(*callerCounts) {
		count := 20_000
		if callers >= 16 {
			count = 120_000
		}
		c.fill(count, key)
		var next atomic.Int64
		measure("delete", callers, func(*caller) error {
			number := int(next.Add(1)) - 1
			if number >= count {
				return errExhausted
			}
			response, err := c.client.Delete(ctx, key(number))
			return expect(err, func() bool { return response.Deleted == 1 })
		}, nil)
		must(c.client.Delete(ctx, "del/", clientv3.WithPrefix()))
	}
}

// load measures a large store: its size, puts during snapshots and a compaction, and its start.
func (c *cluster) load() {
	*keys = *loadKeys
	first, value, meter := c.members[0], newValue(), startMeter()
	latencies := forEach(*keys, 256, func(number int) { must(c.client.Put(ctx, key(number), value)) })
	meter.print("load", 256, latencies, time.Since(meter.begun), nil)
	debug.FreeOSMemory()
	meter = startMeter()
	time.Sleep(2 * time.Second)
	meter.print("after-load", 0, newHistogram(), 0, fields{"disk_mib": allocatedMiB(first.config.Dir)})

	measure("put-at-load", 16, c.put, nil)
	c.putsDuring("put-during-snapshot", func(stop *atomic.Bool) fields {
		for !stop.Load() {
			c.saveSnapshot(first)
		}
		return fields{}
	})
	c.putsDuring("put-during-compaction", func(*atomic.Bool) fields {
		revision, begun := must(c.client.Get(ctx, key(0))).Header.Revision, time.Now()
		must(c.client.Compact(ctx, revision, clientv3.WithCompactPhysical()))
		return fields{"compaction_s": time.Since(begun).Seconds()}
	})

	if *members == 1 {
		first.etcd.Close()
		first.etcd, first.client, c.client = nil, nil, nil
		debug.FreeOSMemory()
		meter = startMeter()
		first.start()
		must(first.client.Get(ctx, key(0)))
		more := fields{"first_linearizable_s": time.Since(meter.begun).Seconds()}
		meter.print("reopen", 1, newHistogram(), 0, more)
	}
}

// putsDuring measures 16 writers while work runs, which starts after the warm-up.
func (c *cluster) putsDuring(name string, work func(stop *atomic.Bool) fields) {
	var stop atomic.Bool
	result := make(chan fields)
	time.AfterFunc(seconds(*warm), func() { result <- work(&stop) })
	measure(name, 16, c.put, func() fields {
		stop.Store(true)
		return <-result
	})
}

// saveSnapshot reads the backend, because the snapshot call of the in-process client is unreliable.
func (c *cluster) saveSnapshot(m *member) {
	file := must(os.Create(filepath.Join(c.dir, "snapshot")))
	snapshot := m.etcd.Server.Backend().Snapshot()
	must(snapshot.WriteTo(file))
	check(snapshot.Close())
	check(file.Sync())
	check(file.Close())
	check(os.Remove(file.Name()))
}
