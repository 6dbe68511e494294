package main

import (
	"strconv"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// customer is the name of the lock, and the key of the last invoice number.
const customer = "customer"

// singleCall makes a call with a lock for each client, and returns the latency that counts.
type singleCall func(locks []callerLock, rest time.Duration) time.Duration

// singleCalls contains the calls that ../src/single_calls.rs describes.
var singleCalls = map[string]singleCall{
	"acquire":      timeAcquire,
	"release":      timeRelease,
	"next-invoice": timeNextInvoice,
	"campaign":     timeCampaign,
	"lock-pass":    timeLockPass,
}

func measureSingleCall(name string, clients []*clientv3.Client) {
	var locks []callerLock
	for _, client := range clients {
		session := must(concurrency.NewSession(client))
		defer session.Close()
		locks = append(locks, callerLock{concurrency.NewMutex(session, customer), client})
	}
	run := func(length float64, rest time.Duration) (histogram, time.Duration) {
		end := time.Now().Add(seconds(length))
		return collect(1, func(_ int, latencies histogram) {
			for latencies.TotalCount() == 0 || time.Now().Before(end) {
				latencies.add(singleCalls[name](locks, rest))
			}
		})
	}
	run(*warm, 0)
	meter := startMeter()
	latencies, elapsed := run(*span, milliseconds(*restMs))
	meter.print(name, 1, latencies, elapsed, nil)
}

func timeAcquire(locks []callerLock, rest time.Duration) time.Duration {
	time.Sleep(rest)
	begun := time.Now()
	check(locks[0].Lock(ctx))
	latency := time.Since(begun)
	check(locks[0].Unlock(ctx))
	return latency
}

func timeRelease(locks []callerLock, rest time.Duration) time.Duration {
	check(locks[0].Lock(ctx))
	time.Sleep(rest)
	begun := time.Now()
	check(locks[0].Unlock(ctx))
	return time.Since(begun)
}

func timeNextInvoice(locks []callerLock, rest time.Duration) time.Duration {
	lock := locks[0]
	time.Sleep(rest)
	begun := time.Now()
	check(lock.Lock(ctx))
	number := 1
	for _, last := range must(lock.client.Get(ctx, customer)).Kvs {
		number += must(strconv.Atoi(string(last.Value)))
	}
	put := clientv3.OpPut(customer, strconv.Itoa(number))
	check(lock.commitIfOwner(put, clientv3.OpDelete(lock.Key())))
	return time.Since(begun)
}

func timeCampaign(locks []callerLock, rest time.Duration) time.Duration {
	client := locks[0].client
	time.Sleep(rest)
	begun := time.Now()
	session := must(concurrency.NewSession(client))
	defer session.Close()
	election := concurrency.NewElection(session, "election")
	check(election.Campaign(ctx, "candidate"))
	leads := clientv3.Compare(clientv3.CreateRevision(election.Key()), "=", election.Rev())
	if !must(client.Txn(ctx).If(leads).Then(clientv3.OpPut("last-run", "candidate")).Commit()).Succeeded {
		panic("the leadership was lost")
	}
	return time.Since(begun)
}

// timeLockPass needs a rest of more than 100 ms. etcd adds a new watcher to the current ones at
// this interval, and a release before that would wait for it.
func timeLockPass(locks []callerLock, rest time.Duration) time.Duration {
	holder, waiter := locks[0], locks[1]
	check(holder.Lock(ctx))
	acquired := make(chan time.Time)
	go func() {
		check(waiter.Lock(ctx))
		acquired <- time.Now()
	}()
	for must(waiter.client.Get(ctx, customer+"/", clientv3.WithPrefix())).Count < 2 {
	}
	time.Sleep(rest)
	begun := time.Now()
	check(holder.Unlock(ctx))
	latency := (<-acquired).Sub(begun)
	check(waiter.Unlock(ctx))
	return latency
}
