// This program runs workloads of the load benchmark against etcd, embedded in this process.
//
// A call of the client is a function call, as with quorate. The members talk over TCP without TLS.
// Each measurement prints a line of JSON with the same fields as the load benchmark. ../compare.sh
// runs both programs in turn.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
)

var (
	workload      = flag.String("workload", "put", "the workloads, with the names that the load benchmark uses")
	dir           = flag.String("dir", os.TempDir(), "the data is in DIR/etcd-load, deleted before and after the run")
	members       = flag.Int("members", 1, "the number of members")
	callerCounts  = flag.String("concurrency", "1,64", "the numbers of concurrent callers")
	span          = flag.Float64("seconds", 10, "the length of a measurement")
	warm          = flag.Float64("warm", 1, "the length of the warm-up in seconds")
	keys          = flag.Int("keys", 100_000, "the number of keys that exist before a measurement starts")
	valueBytes    = flag.Int("value-bytes", 256, "the size of a value")
	via           = flag.String("via", "leader", "what the callers use: leader, follower, follower-client, followers, all, or clients")
	roundTripMs   = flag.Float64("rtt-ms", 0, "the round trip that a proxy adds between any two members")
	syncMs        = flag.Float64("sync-ms", 0, "the minimum duration of a sync of the log")
	restMs        = flag.Float64("rest-ms", 0, "the pause before each of the single calls")
	workMs        = flag.Float64("work-ms", 0, "the work of a request while it holds its lock")
	rate          = flag.Float64("rate", 100, "requests a second in overload-lock, or puts in watch-same-paced")
	watcherCounts = flag.String("watchers", "1,1000", "the numbers of watchers")
	heartbeatMs   = flag.Uint("heartbeat-ms", 100, "the heartbeat interval")
	electionMs    = flag.Uint("election-ms", 1000, "the election timeout")
)

var ctx = context.Background()

var workloads = map[string]func(*cluster){
	"put":     (*cluster).puts,
	"get-lin": func(c *cluster) { c.gets("lin") },
	"get-ser": func(c *cluster) { c.gets("ser") },
	"range":   (*cluster).ranges,
	"txn-cas": (*cluster).comparesAndSets,
	"delete":  (*cluster).deletes,
	"lease":   (*cluster).leaseCalls,
	"mutex":   (*cluster).locks,
	"serve":   (*cluster).serve,
}

// clientWorkloads contains the workloads that run with any clients.
var clientWorkloads = map[string]func(name string, clients []*clientv3.Client){
	"hot-record":         measureHotRecord,
	"hot-counter-locked": measureLockedCounter,
	"overload-lock":      measureOverload,
	"watch-same":         measureWatchers,
	"watch-same-paced":   measureWatchers,
}

// missingWorkloads need what etcd's package concurrency lacks. They print no line.
var missingWorkloads = []string{"hot-semaphore", "overload-semaphore", "overload-rw-lock"}

func main() {
	flag.Parse()
	if flag.NArg() > 0 {
		flag.Usage()
		os.Exit(2)
	}
	names := slices.DeleteFunc(strings.Split(*workload, ","), func(name string) bool {
		return slices.Contains(missingWorkloads, name)
	})
	if len(names) == 0 {
		return
	}
	var c *cluster
	var clients []*clientv3.Client
	if *via == "clients" {
		var stop func()
		clients, stop = startServer()
		defer stop()
	} else {
		c = startCluster()
		// The members are not closed: the in-process client can block their shutdown.
		defer os.RemoveAll(c.dir)
		clients = c.chosenClients()
	}
	for _, name := range names {
		switch {
		case cycles[name] != nil:
			for _, callers := range numbers(*callerCounts) {
				measureCycle(name, clients, callers)
			}
		case singleCalls[name] != nil:
			measureSingleCall(name, clients)
		case clientWorkloads[name] != nil:
			clientWorkloads[name](name, clients)
		case workloads[name] != nil && c != nil && len(clients) == 1:
			workloads[name](c)
		default:
			log.Panicf("--via %s has no workload %s", *via, name)
		}
	}
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

// expect returns the error of a request, or an error if its response is wrong.
func expect(err error, isRight func() bool) error {
	if err == nil && !isRight() {
		return fmt.Errorf("wrong response")
	}
	return err
}

// numbers parses a list such as "1,16".
func numbers(list string) (parsed []int) {
	for _, text := range strings.Split(list, ",") {
		parsed = append(parsed, must(strconv.Atoi(text)))
	}
	return parsed
}
