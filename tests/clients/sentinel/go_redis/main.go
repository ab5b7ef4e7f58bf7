// Writes through go-redis's Sentinel client until it is killed; see failover.py.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/redis/go-redis/v9"
)

func main() {
	go write("go-redis", redis.FailoverOptions{})
	write("go-redis+timeout", redis.FailoverOptions{ReadTimeout: time.Second, DialTimeout: 2 * time.Second, MaxRetries: -1})
}

func write(name string, timeouts redis.FailoverOptions) {
	ca, err := os.ReadFile(os.Getenv("CA"))
	if err != nil {
		log.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	client := redis.NewFailoverClient(&redis.FailoverOptions{
		MasterName: "mymaster",
		// The client subscribes at the sentinel that responds first. In the worst case, that is the master.
		SentinelAddrs:    []string{os.Getenv("DOOMED")},
		DialTimeout:      timeouts.DialTimeout,
		ReadTimeout:      timeouts.ReadTimeout,
		MaxRetries:       timeouts.MaxRetries,
		SentinelUsername: os.Getenv("NAME"),
		SentinelPassword: os.Getenv("PASSWORD"),
		Username:         os.Getenv("NAME"),
		Password:         os.Getenv("PASSWORD"),
		TLSConfig:        &tls.Config{RootCAs: roots},
	})
	ctx := context.Background()
	for range time.Tick(100 * time.Millisecond) {
		id, err := client.ClientID(ctx).Result()
		if err == nil {
			err = client.Incr(ctx, "count:"+name).Err()
		}
		if err != nil {
			log.Println(name, err)
			continue
		}
		fmt.Println(name, id)
	}
}
