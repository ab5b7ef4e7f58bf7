// Tests the cluster client of go-redis, which is given only the node that will be killed.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"log"
	"os"
	"sync/atomic"
	"time"

	"github.com/redis/go-redis/v9"
)

const keyCount = 20

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

func connect() *redis.ClusterClient {
	options := &redis.ClusterOptions{
		Addrs:    []string{os.Getenv("DOOMED")},
		Username: os.Getenv("NAME"),
		Password: os.Getenv("PASSWORD"),
		// A connection error does not make the client reload the topology.
		ClusterStateReloadInterval: time.Second,
		MaxRedirects:               16,
	}
	if ca := os.Getenv("CA"); ca != "" {
		options.TLSConfig = &tls.Config{RootCAs: x509.NewCertPool()}
		options.TLSConfig.RootCAs.AppendCertsFromPEM(must(os.ReadFile(ca)))
	}
	return redis.NewClusterClient(options)
}

func main() {
	ctx := context.Background()
	client := connect()
	must(client.Del(ctx, "go:rounds").Result())
	var shouldStop atomic.Bool
	go func() {
		must(io.Copy(io.Discard, os.Stdin))
		shouldStop.Store(true)
	}()
	fmt.Println("ready")

	// The client repeats a command whose connection has failed, so all writes are idempotent.
	var rounds int64
	var longest time.Duration
	for !shouldStop.Load() {
		rounds++
		start := time.Now()
		for n := range keyCount {
			key := fmt.Sprint("go:cluster:", n)
			must(client.Set(ctx, key, rounds, 0).Result())
			if value := must(client.Get(ctx, key).Int64()); value != rounds {
				log.Fatalf("read %d in round %d", value, rounds)
			}
		}
		must(client.Eval(ctx, "return redis.call('sadd', KEYS[1], ARGV[1])", []string{"go:rounds"}, rounds).Result())
		longest = max(longest, time.Since(start))
	}
	if count := must(client.SCard(ctx, "go:rounds").Result()); count != rounds {
		log.Fatalf("%d of %d rounds are recorded", count, rounds)
	}
	if longest > 10*time.Second {
		log.Fatalf("a round took %v", longest)
	}

	var scanned atomic.Int64
	err := client.ForEachMaster(ctx, func(ctx context.Context, primary *redis.Client) error {
		keys := primary.Scan(ctx, 0, "go:cluster:*", 7).Iterator()
		for keys.Next(ctx) {
			scanned.Add(1)
		}
		return keys.Err()
	})
	if err != nil || scanned.Load() != keyCount {
		log.Fatalf("the primaries list %d keys: %v", scanned.Load(), err)
	}
	fmt.Printf("%d rounds, the longest of %v\n", rounds, longest.Round(time.Millisecond))
}
