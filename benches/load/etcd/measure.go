package main

import (
	"encoding/json"
	"errors"
	"maps"
	"math"
	"math/rand"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
	"go.etcd.io/etcd/api/v3/version"
)

// fields are the fields of a line of JSON.
type fields map[string]any

// histogram contains durations. Only one goroutine may use it at a time.
type histogram struct{ *hdrhistogram.Histogram }

func newHistogram() histogram {
	return histogram{hdrhistogram.New(100, int64(time.Hour), 2)}
}

func (h histogram) add(duration time.Duration) {
	check(h.RecordValue(int64(max(duration, 0))))
}

func (h histogram) percentileUs(percent float64) float64 {
	return float64(h.ValueAtQuantile(percent)) / 1e3
}

// inParallel runs a function on count goroutines, and waits for them.
func inParallel(count int, run func(number int)) {
	var group sync.WaitGroup
	for number := range count {
		group.Add(1)
		go func() {
			defer group.Done()
			run(number)
		}()
	}
	group.Wait()
}

// collect is like inParallel, and returns the added durations and the elapsed time.
func collect(count int, run func(number int, latencies histogram)) (histogram, time.Duration) {
	var parts []histogram
	for range count {
		parts = append(parts, newHistogram())
	}
	begun := time.Now()
	inParallel(count, func(number int) { run(number, parts[number]) })
	elapsed := time.Since(begun)
	all := newHistogram()
	for _, part := range parts {
		all.Merge(part.Histogram)
	}
	return all, elapsed
}

// forEach runs a function for each number below count, and returns the same as collect.
func forEach(count, callers int, run func(number int)) (histogram, time.Duration) {
	var next atomic.Int64
	return collect(callers, func(_ int, latencies histogram) {
		for number := int(next.Add(1)) - 1; number < count; number = int(next.Add(1)) - 1 {
			begun := time.Now()
			run(number)
			latencies.add(time.Since(begun))
		}
	})
}

type caller struct {
	number int
	random *rand.Rand
	value  string
}

// errExhausted ends a measurement early.
var errExhausted = errors.New("no operations are left")

// measure runs callers in a closed loop, and prints the result with the fields that more returns.
func measure(name string, callers int, operation func(*caller) error, more func() fields) {
	var all []*caller
	for number := range callers {
		all = append(all, &caller{number, rand.New(rand.NewSource(rand.Int63())), newValue()})
	}
	var failures atomic.Int64
	var firstError string
	run := func(length float64) (histogram, time.Duration) {
		end := time.Now().Add(seconds(length))
		return collect(callers, func(number int, latencies histogram) {
			for begun := time.Now(); begun.Before(end); begun = time.Now() {
				switch err := operation(all[number]); {
				case err == nil:
					latencies.add(time.Since(begun))
				case errors.Is(err, errExhausted):
					return
				case failures.Add(1) == 1:
					firstError = err.Error()
				}
			}
		})
	}
	// The warm-up ends first, so that no operation waits for an operation that does not count.
	run(*warm)
	meter := startMeter()
	latencies, elapsed := run(*span)
	extra := fields{}
	if more != nil {
		extra = more()
	}
	if failures.Load() > 0 {
		extra["errors"], extra["first_error"] = failures.Load(), firstError
	}
	meter.print(name, callers, latencies, elapsed, extra)
}

func seconds(count float64) time.Duration {
	return time.Duration(count * float64(time.Second))
}

// meter contains the CPU times at the start of a measurement, in seconds.
type meter struct {
	begun            time.Time
	own, busy, steal float64
}

func startMeter() meter {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	own := time.Duration(usage.Utime.Nano() + usage.Stime.Nano()).Seconds()
	if server != nil {
		// utime and stime, in hundredths of a second
		ticks := numbersIn("/proc/"+strconv.Itoa(server.Process.Pid)+"/stat", 13, 2)
		own += (ticks[0] + ticks[1]) / 100
	}
	// user, nice, system, idle, iowait, irq, softirq and steal, in hundredths of a second
	ticks := numbersIn("/proc/stat", 1, 8)
	busy := ticks[0] + ticks[1] + ticks[2] + ticks[5] + ticks[6] + ticks[7]
	return meter{time.Now(), own, busy / 100, ticks[7] / 100}
}

// print prints a line of JSON. Each duration in latencies is an operation, unless more has "ops".
func (m meter) print(name string, callers int, latencies histogram, elapsed time.Duration, more fields) {
	now := startMeter()
	total, own := now.begun.Sub(m.begun).Seconds(), now.own-m.own
	line := fields{
		"peer": "etcd-embed-" + version.Version, "members": *members, "workload": name,
		"concurrency": callers, "value_bytes": *valueBytes, "network": "tcp", "tls": false,
		"rss_mb":  numbersIn("/proc/self/statm", 1, 1)[0] * float64(os.Getpagesize()) / (1 << 20),
		"own_cpu": own / total, "others_cpu": (now.busy - m.busy - own) / total,
		"steal_cpu": (now.steal - m.steal) / total, "ops": 0, "ops_per_s": 0,
	}
	if *via != "leader" {
		line["via"] = *via
	}
	times := map[string]float64{"rtt_ms": *roundTripMs, "sync_ms": *syncMs, "rest_ms": *restMs, "work_ms": *workMs}
	for name, value := range times {
		if value > 0 {
			line[name] = value
		}
	}
	count := latencies.TotalCount()
	if ops, ok := more["ops"].(int64); ok {
		count = ops
	}
	if count > 0 {
		perSecond := float64(count) / elapsed.Seconds()
		maps.Copy(line, fields{
			"ops": count, "ops_per_s": perSecond, "cpu_us_per_op": own / total / perSecond * 1e6,
			"p50_us": latencies.percentileUs(50), "p99_us": latencies.percentileUs(99),
			"p999_us": latencies.percentileUs(99.9), "max_us": latencies.percentileUs(100),
		})
	}
	maps.Copy(line, more)
	for name, value := range line {
		if number, ok := value.(float64); ok {
			line[name] = math.Round(number*100) / 100
			if math.IsNaN(number) || math.IsInf(number, 0) {
				delete(line, name)
			}
		}
	}
	check(json.NewEncoder(os.Stdout).Encode(line))
}

// numbersIn returns count words of a file as numbers, from the word first on.
func numbersIn(path string, first, count int) (parsed []float64) {
	for _, word := range strings.Fields(string(must(os.ReadFile(path))))[first : first+count] {
		parsed = append(parsed, must(strconv.ParseFloat(word, 64)))
	}
	return parsed
}
