// Command calls is the load generator of ../../features.py: one application process that repeats one call. It uses the Go
// SDK, etcd's client, or plain REST, gRPC or Redis connections.
//
// It runs one measurement for each line of its input, a request in JSON, and prints one report in JSON. The same processes
// can therefore stay connected, and take turns with those of another system. ../calls.py and ../calls.mjs do the same
// with the other SDKs. All three also run with the SDKs of the last release.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"
)

type request struct {
	Call    string
	Callers int
	// Start is a Unix time, or 0 for now. Each caller makes at least one call, and starts none after Seconds.
	Start, Seconds float64

	// Keys has the keys of each call of an SDK. The callers divide these lists among themselves, and repeat them.
	Keys        [][]string
	Value, Text string
	After       uint64 `json:",string"`
	TTLSeconds  int64  `json:"ttl_seconds"`

	// The callers of a plain protocol divide the addresses among themselves. A call sends each step and waits for its
	// replies. With a subscription, it then waits for one message.
	Addresses    []string
	Token        string
	Steps        []step
	Subscription *step
	// Choices is the number of keys from which a step or a YCSB workload chooses, or of the changes that etcd has to deliver.
	Choices int
}

type report struct {
	LatenciesUs []int64 `json:"latencies_us"`
	// InTime counts the calls that ended within the request's seconds.
	InTime     int     `json:"in_time"`
	Seconds    float64 `json:"seconds"`
	CPUSeconds float64 `json:"cpu_seconds"`
	// Received is the number of rows or bytes that the first caller's last call returned.
	Received int    `json:"received"`
	Error    string `json:"error,omitempty"`
}

// A call returns the number of rows or bytes that it received.
type call func(ctx context.Context, keys []string) (int, error)

// A setup creates the call of one caller. Whatever it opens must close when ctx ends.
type setup func(ctx context.Context, r *request, caller int) (call, error)

var errUnknownCall = errors.New("unknown call")

func cpuSeconds() float64 {
	var usage syscall.Rusage
	must(0, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return float64(usage.Utime.Nano()+usage.Stime.Nano()) / 1e9
}

func measure(newCall setup, r *request) (result report, err error) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	calls := make([]call, r.Callers)
	for caller := range calls {
		if calls[caller], err = newCall(ctx, r, caller); err != nil {
			return result, fmt.Errorf("%s: %w", r.Call, err)
		}
	}
	start := time.Now()
	if r.Start > 0 {
		start = time.UnixMicro(int64(r.Start * 1e6))
		time.Sleep(time.Until(start))
	}
	end, cpuBefore := start.Add(time.Duration(r.Seconds*float64(time.Second))), cpuSeconds()
	latencies, received, errs := make([][]int64, r.Callers), make([]int, r.Callers), make([]error, r.Callers)
	var running sync.WaitGroup
	for caller, call := range calls {
		running.Go(func() {
			for index := caller; errs[caller] == nil; index += r.Callers {
				began := time.Now()
				received[caller], errs[caller] = call(ctx, r.Keys[index%len(r.Keys)])
				ended := time.Now()
				latencies[caller] = append(latencies[caller], ended.Sub(began).Microseconds())
				if ended.After(end) {
					return
				}
			}
		})
	}
	running.Wait()
	result = report{Seconds: time.Since(start).Seconds(), CPUSeconds: cpuSeconds() - cpuBefore, Received: received[0]}
	result.LatenciesUs = slices.Concat(latencies...)
	result.InTime = len(result.LatenciesUs) - r.Callers
	return result, cmp.Or(errs...)
}

func main() {
	contextFile := flag.String("context", "", "use the Go SDK with this context")
	endpoints := flag.String("etcd", "", "use etcd's client with these endpoints, separated by commas")
	flag.Parse()
	newCall := plainProtocols()
	if *contextFile != "" {
		newCall = connectNodeNomad(*contextFile)
	} else if *endpoints != "" {
		newCall = connectEtcd(strings.Split(*endpoints, ","))
	}
	for requests := json.NewDecoder(os.Stdin); ; {
		r := request{Keys: [][]string{nil}}
		err := requests.Decode(&r)
		if err == io.EOF {
			return
		}
		must(0, err)
		result, err := measure(newCall, &r)
		if err != nil {
			result = report{Error: err.Error()}
		}
		must(0, json.NewEncoder(os.Stdout).Encode(result))
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// done turns the result of a write into that of a call.
func done[T any](_ T, err error) (int, error) { return 0, err }
