// Command checksums is a distributed work queue that computes the SHA-256 checksums of files.
//
//	export NODENOMAD_CONTEXT=app.toml
//	find /data -type f | checksums add   # queues one job per line
//	checksums work                       # runs jobs until none is left; start as many workers as you like
//	checksums list                       # prints the results in the format of sha256sum
//
// A worker claims a job by writing a lease with a time to live. If the worker dies, the lease expires and another
// worker takes the job. Only the current holder of a lease can record a result.
package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"os/signal"
	"strings"
	"time"

	nodenomad "nodenomad.invalid/sdk/go"
)

// Each prefix is followed by a file's path.
const (
	jobs    = "checksums/queue/job/"
	leases  = "checksums/queue/lease/"
	results = "checksums/result/"
)

// A job that takes longer than this is given to another worker.
const leaseTime = 30 * time.Second

var queue = nodenomad.Prefix("checksums/queue/")

func main() {
	log.SetFlags(0)
	commands := map[string]func(context.Context, *nodenomad.Client) error{"add": add, "work": work, "list": list}
	if len(os.Args) != 2 || commands[os.Args[1]] == nil {
		log.Fatal("usage: checksums add|work|list")
	}
	if err := run(commands[os.Args[1]]); err != nil {
		log.Fatal(err)
	}
}

func run(command func(context.Context, *nodenomad.Client) error) error {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	config, err := nodenomad.LoadConfig("")
	if err != nil {
		return err
	}
	client, err := nodenomad.Connect(ctx, config)
	if err != nil {
		return err
	}
	defer client.Close()
	return command(ctx, client)
}

func add(ctx context.Context, client *nodenomad.Client) error {
	lines := bufio.NewScanner(os.Stdin)
	err := client.Batch(ctx, func(yield func(nodenomad.Op) bool) {
		for lines.Scan() {
			if path := lines.Text(); path != "" && !yield(nodenomad.PutOp(jobs+path, nil)) {
				return
			}
		}
	})
	return errors.Join(err, lines.Err())
}

func list(ctx context.Context, client *nodenomad.Client) error {
	for row, err := range client.Range(ctx, nodenomad.Prefix(results)) {
		if err != nil {
			return err
		}
		fmt.Printf("%s  %s\n", row.Value, strings.TrimPrefix(row.Key, results))
	}
	return nil
}

func work(ctx context.Context, client *nodenomad.Client) error {
	for {
		lease := []byte(rand.Text())
		path, empty, at, err := claim(ctx, client, lease)
		switch {
		case errors.Is(err, nodenomad.ErrConflict):
			// Other workers were faster every time.
		case err != nil:
			return err
		case empty:
			return nil
		case path == "":
			// All jobs are leased. Wait until one is added or finished, or a lease expires.
			for _, err := range client.Watch(ctx, queue, nodenomad.After(at)) {
				if err != nil {
					return err
				}
				break
			}
		default:
			if err := complete(ctx, client, path, lease); err != nil {
				return err
			}
		}
	}
}

// claim leases the first job that has no lease, and returns its path.
func claim(
	ctx context.Context, client *nodenomad.Client, lease []byte,
) (path string, empty bool, at nodenomad.Timestamp, err error) {
	at, err = client.Transact(ctx, func(ctx context.Context, tx *nodenomad.Tx) error {
		path, empty = "", true // The closure runs again after a conflict.
		for job, err := range tx.Range(ctx, nodenomad.Prefix(jobs), nodenomad.Limit(256)) {
			if err != nil {
				return err
			}
			empty = false
			candidate := strings.TrimPrefix(job.Key, jobs)
			if _, err := tx.Get(ctx, leases+candidate); errors.Is(err, nodenomad.ErrNotFound) {
				path = candidate
				return tx.Put(leases+path, lease, nodenomad.TTL(leaseTime))
			} else if err != nil {
				return err
			}
		}
		return nil
	}, nodenomad.ReadsWithin(queue))
	return path, empty, at, err
}

// complete runs a job and records its result, unless the lease has expired.
func complete(ctx context.Context, client *nodenomad.Client, path string, lease []byte) error {
	finish := []nodenomad.Op{nodenomad.DeleteOp(jobs + path), nodenomad.DeleteOp(leases + path)}
	if sum, err := checksum(path); err != nil {
		log.Printf("dropping the job: %v", err)
	} else {
		finish = append(finish, nodenomad.PutOp(results+path, sum))
	}
	result, err := client.Txn(ctx, nodenomad.Txn{
		If:   map[string]nodenomad.Condition{leases + path: nodenomad.IfValue(lease)},
		Then: finish,
	})
	if result.Held {
		fmt.Println(path)
	}
	return err
}

func checksum(path string) ([]byte, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	hash := sha256.New()
	if _, err := io.Copy(hash, file); err != nil {
		return nil, err
	}
	return fmt.Appendf(nil, "%x", hash.Sum(nil)), nil
}
