// The client of load.py. It sends puts or linearizable gets and prints the result as JSON, or it
// holds idle connections with one watch each. It can also fill the store, and hash it during the
// puts. The callers share one gRPC connection to each member. For the JSON gateway, each caller
// has an HTTP/1.1 connection.
package main

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

const keys, valueBytes = 1000, 256

var ctx = context.Background()

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func key(number int) []byte { return fmt.Appendf(nil, "key-%06d", number) }

func connect(address string, options ...grpc.DialOption) *grpc.ClientConn {
	plain := grpc.WithTransportCredentials(insecure.NewCredentials())
	return must(grpc.NewClient("passthrough:///"+address, append(options, plain)...))
}

func inParallel(callers int, call func(caller int)) {
	var group sync.WaitGroup
	for caller := range callers {
		group.Add(1)
		go func() {
			defer group.Done()
			call(caller)
		}()
	}
	group.Wait()
}

// jsonPut returns a function that puts a key through the JSON gateway of a member.
func jsonPut(addresses []string, callers int, value []byte) func(member, number int) {
	transport := &http.Transport{MaxIdleConnsPerHost: callers, DisableCompression: true}
	client, encode := &http.Client{Transport: transport}, base64.StdEncoding.EncodeToString
	var bodies [keys][]byte
	for number := range bodies {
		bodies[number] = fmt.Appendf(nil, `{"key":%q,"value":%q}`, encode(key(number)), encode(value))
	}
	return func(member, number int) {
		url := "http://" + addresses[member] + "/v3/kv/put"
		response := must(client.Post(url, "application/json", bytes.NewReader(bodies[number])))
		defer response.Body.Close()
		body := must(io.ReadAll(response.Body))
		if response.StatusCode != http.StatusOK || !bytes.Contains(body, []byte(`"revision"`)) {
			log.Fatalf("%s: %s: %s", url, response.Status, body)
		}
	}
}

// measure lets each caller send one request at a time. A warm-up precedes the measurement.
func measure(addresses []string, workload string, callers int, duration time.Duration) {
	var members []pb.KVClient
	for _, address := range addresses {
		members = append(members, pb.NewKVClient(connect(address)))
	}
	value := make([]byte, valueBytes)
	put := func(member, number int) {
		must(members[member].Put(ctx, &pb.PutRequest{Key: key(number), Value: value}))
	}
	get := func(member, number int) {
		if len(must(members[member].Range(ctx, &pb.RangeRequest{Key: key(number)})).Kvs) != 1 {
			log.Fatalf("%s is missing", key(number))
		}
	}
	if workload == "get" {
		fill(addresses[0], keys)
	}
	request := map[string]func(member, number int){
		"put": put, "get": get, "json-put": jsonPut(addresses, callers, value),
	}[workload]
	start := time.Now().Add(duration / 5)
	end, latencies := start.Add(duration), make([][]time.Duration, callers)
	inParallel(callers, func(caller int) {
		for number, sent := caller, time.Now(); sent.Before(end); number += callers {
			request(caller%len(members), number%keys)
			now := time.Now()
			if sent.After(start) {
				latencies[caller] = append(latencies[caller], now.Sub(sent))
			}
			sent = now
		}
	})
	all := slices.Concat(latencies...)
	slices.Sort(all)
	fmt.Println(string(must(json.Marshal(map[string]float64{
		"per_second": float64(len(all)) / duration.Seconds(),
		"p99_ms":     all[len(all)*99/100].Seconds() * 1000,
		"max_ms":     all[len(all)-1].Seconds() * 1000,
	}))))
}

// fill writes new keys in transactions.
func fill(address string, count int) {
	const callers, batch = 8, 100
	member, value := pb.NewKVClient(connect(address)), make([]byte, valueBytes)
	inParallel(callers, func(caller int) {
		for first := caller * batch; first < count; first += callers * batch {
			txn := &pb.TxnRequest{}
			for number := first; number < min(first+batch, count); number++ {
				put := &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key(number), Value: value}}
				txn.Success = append(txn.Success, &pb.RequestOp{Request: put})
			}
			must(member.Txn(ctx, txn))
		}
	})
}

// hashRepeatedly requests one hash after another, and prints the seconds that each has taken.
func hashRepeatedly(address string) {
	member := pb.NewMaintenanceClient(connect(address))
	for {
		start := time.Now()
		must(member.HashKV(ctx, &pb.HashKVRequest{}))
		fmt.Println(time.Since(start).Seconds())
	}
}

// idle holds the watches until its input ends. It then checks that each one receives an event.
func idle(addresses []string, connections int) {
	const openers = 32
	streams := make([]pb.Watch_WatchClient, connections)
	inParallel(openers, func(opener int) {
		for number := opener; number < connections; number += openers {
			address := addresses[number%len(addresses)]
			connection := connect(address, grpc.WithReadBufferSize(0), grpc.WithWriteBufferSize(0))
			stream := must(pb.NewWatchClient(connection).Watch(ctx))
			create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: key(number)}}
			must(0, stream.Send(&pb.WatchRequest{RequestUnion: create}))
			if response := must(stream.Recv()); !response.Created || response.Canceled {
				log.Fatalf("watch %d was not created: %v", number, response)
			}
			streams[number] = stream
		}
	})
	fmt.Println("watching")
	must(io.ReadAll(os.Stdin))
	member := pb.NewKVClient(connect(addresses[0]))
	inParallel(openers, func(opener int) {
		for number := opener; number < connections; number += openers {
			must(member.Put(ctx, &pb.PutRequest{Key: key(number)}))
			if len(must(streams[number].Recv()).Events) != 1 {
				log.Fatalf("watch %d received no event", number)
			}
		}
	})
}

func main() {
	endpoints := flag.String("endpoints", "127.0.0.1:2379", "addresses, separated by commas")
	workload := flag.String("workload", "put", "put, get, json-put, idle, fill or hash")
	count := flag.Int("count", 64, "the number of callers, of idle connections or of keys")
	duration := flag.Duration("duration", 5*time.Second, "of the measurement")
	flag.Parse()
	addresses := strings.Split(*endpoints, ",")
	switch *workload {
	case "idle":
		idle(addresses, *count)
	case "fill":
		fill(addresses[0], *count)
	case "hash":
		hashRepeatedly(addresses[0])
	default:
		debug.SetGCPercent(800) // The client shares the cores with the members.
		measure(addresses, *workload, *count, *duration)
	}
}
