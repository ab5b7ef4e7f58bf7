// Tests go-redis with Sentinel. The node that will be killed is both its primary and one of its sentinels.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"github.com/redis/go-redis/v9"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

func connect() *redis.Client {
	options := &redis.FailoverOptions{
		MasterName:       "mymaster",
		SentinelAddrs:    strings.Split(os.Getenv("DOOMED")+","+os.Getenv("GATEWAYS"), ","),
		SentinelUsername: os.Getenv("NAME"),
		SentinelPassword: os.Getenv("PASSWORD"),
		Username:         os.Getenv("NAME"),
		Password:         os.Getenv("PASSWORD"),
		MaxRetries:       16,
	}
	if ca := os.Getenv("CA"); ca != "" {
		options.TLSConfig = &tls.Config{RootCAs: x509.NewCertPool()}
		options.TLSConfig.RootCAs.AppendCertsFromPEM(must(os.ReadFile(ca)))
	}
	return redis.NewFailoverClient(options)
}

func main() {
	ctx := context.Background()
	client := connect()
	must(client.Del(ctx, "go:sentinel").Result())
	if info := must(client.Do(ctx, "CLIENT", "INFO").Text()); !strings.Contains(info, "laddr="+os.Getenv("DOOMED")) {
		log.Fatalf("the primary is not the node that will be killed: %s", info)
	}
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
		must(client.SAdd(ctx, "go:sentinel", rounds).Result())
		if count := must(client.SCard(ctx, "go:sentinel").Result()); count != rounds {
			log.Fatalf("%d of %d rounds are recorded", count, rounds)
		}
		longest = max(longest, time.Since(start))
		time.Sleep(10 * time.Millisecond)
	}
	if longest > 10*time.Second {
		log.Fatalf("a round took %v", longest)
	}
	fmt.Printf("%d rounds, the longest of %v\n", rounds, longest.Round(time.Millisecond))
}
