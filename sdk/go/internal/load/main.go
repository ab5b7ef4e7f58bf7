// Command load sends requests from many concurrent clients to the HTTP ports of a cluster, and prints the number of
// requests and their latency as JSON. benches/request_path.py runs it. It stops at the first request that fails.
//
// The benchmark also builds this file with the SDK of the last release, so it must use only the released API.
package main

import (
	"bufio"
	"context"
	cryptorand "crypto/rand"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	nodenomad "nodenomad.invalid/sdk/go"
	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

const (
	grpcConnectionsPerNode = 5
	valueBytes             = 256
	// How long the clients can take to connect, and to finish their last requests.
	margin = 30 * time.Second
)

// A request sends one request for the key or vertex with this number, and waits for the response.
type request func(number int) error

// A workload returns the request function of each client.
type workload func(client int) request

// key has the format of `nomad bench`.
func key(number int) string {
	return fmt.Sprintf("bench/k%012d", number)
}

// sdkPuts shares one client of the SDK, as the goroutines of an application do.
func sdkPuts(config nodenomad.Config, value []byte) workload {
	ctx := context.Background()
	client := must(nodenomad.Connect(ctx, config))
	return func(int) request {
		return func(number int) error {
			_, err := client.Put(ctx, key(number), value)
			return err
		}
	}
}

// grpcPuts makes unary calls without the SDK, on connections to all nodes.
func grpcPuts(config nodenomad.Config, value []byte) workload {
	ctx := metadata.AppendToOutgoingContext(context.Background(), "authorization", "Bearer "+config.Token)
	var stubs []pb.KvClient
	for _, gateway := range slices.Repeat(config.Gateways, grpcConnectionsPerNode) {
		connection := must(grpc.NewClient(gateway, grpc.WithTransportCredentials(insecure.NewCredentials())))
		stubs = append(stubs, pb.NewKvClient(connection))
	}
	return func(client int) request {
		return func(number int) error {
			_, err := stubs[client%len(stubs)].Put(ctx, &pb.PutRequest{Key: []byte(key(number)), Value: value})
			return err
		}
	}
}

// rest gives each client an HTTP/1.1 connection. It avoids http.Client, whose goroutines would take CPU time from the
// nodes. The function target returns the method and the path.
func rest(config nodenomad.Config, target func(number int) string, body []byte) workload {
	const format = "%s HTTP/1.1\r\nHost: %s\r\nAuthorization: Bearer %s\r\nContent-Length: %d\r\n\r\n%s"
	return func(client int) request {
		gateway := config.Gateways[client%len(config.Gateways)]
		connection := must(net.Dial("tcp", gateway))
		reader := bufio.NewReader(connection)
		return func(number int) error {
			if _, err := fmt.Fprintf(connection, format, target(number), gateway, config.Token, len(body), body); err != nil {
				return err
			}
			response, err := http.ReadResponse(reader, nil)
			if err != nil {
				return err
			}
			text, err := io.ReadAll(response.Body)
			if response.StatusCode/100 != 2 {
				return fmt.Errorf("%s: %s: %s", target(number), response.Status, text)
			}
			return err
		}
	}
}

func newWorkload(name string, config nodenomad.Config) workload {
	value := make([]byte, valueBytes)
	must(cryptorand.Read(value))
	switch name {
	case "sdk-put":
		return sdkPuts(config, value)
	case "grpc-put":
		return grpcPuts(config, value)
	case "rest-put":
		return rest(config, func(number int) string { return "PUT /v1/kv?key=" + key(number) }, value)
	case "vertex-get":
		return rest(config, func(number int) string { return fmt.Sprint("GET /v1/graph/vertex?graph=/graph/&id=v", number) }, nil)
	}
	log.Fatalf("unknown workload %q", name)
	return nil
}

func main() {
	name := flag.String("workload", "", "sdk-put, grpc-put, rest-put, or vertex-get for the vertices v0, v1, ... of /graph/")
	contextFile := flag.String("context", "", "an SDK context without TLS")
	clients := flag.Int("clients", 256, "the number of clients, each of which sends one request at a time")
	keys := flag.Int("keys", 100_000, "the number of keys or vertices to choose from")
	duration := flag.Duration("duration", 3*time.Second, "the time of the measurement")
	flag.Parse()
	if *contextFile == "" || min(*clients, *keys) <= 0 {
		log.Fatal("pass -context, and positive values for -clients and -keys")
	}
	time.AfterFunc(*duration+margin, func() { log.Fatal("the cluster does not respond") })

	connect := newWorkload(*name, must(nodenomad.LoadConfig(*contextFile)))
	requests := make([]request, *clients)
	for client := range requests {
		requests[client] = connect(client)
	}

	start := time.Now()
	latencies := make([][]time.Duration, *clients)
	var running sync.WaitGroup
	for client, send := range requests {
		running.Go(func() {
			for sent := time.Now(); sent.Sub(start) < *duration; sent = time.Now() {
				check(send(rand.IntN(*keys)))
				latencies[client] = append(latencies[client], time.Since(sent))
			}
		})
	}
	running.Wait()
	elapsed := time.Since(start)

	all := slices.Concat(latencies...)
	if len(all) == 0 {
		log.Fatal("no request was sent; pass a longer -duration")
	}
	slices.Sort(all)
	// The field names are those of `nomad bench`.
	check(json.NewEncoder(os.Stdout).Encode(map[string]any{
		"ops":        len(all),
		"ops_per_s":  float64(len(all)) / elapsed.Seconds(),
		"latency_us": map[string]int64{"p99": all[len(all)*99/100].Microseconds()},
	}))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
