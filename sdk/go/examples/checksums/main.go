// Command checksums is a work queue whose workers take turns as its leader. It checks its own result.
//
//	nomad up --temporary -- go run .
//
// Each worker registers itself, wins an election, computes one SHA-256 checksum and resigns. The lock's fencing token
// guards every result, so a worker that was frozen past its TTL cannot record one.
package main

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"log"
	"strings"
	"time"

	nodenomad "nodenomad.invalid/sdk/go"
)

var (
	workers = []string{"ann", "bob", "eve"}
	texts   = []string{"one", "two", "three", "four", "five", "six"}
)

type queue struct {
	*nodenomad.Client
	// prefix starts the names of all keys, and is the name of the election and of the channel.
	prefix string
}

func main() {
	log.SetFlags(0)
	if err := run(); err != nil {
		log.Fatal(err)
	}
	fmt.Printf("all %d checksums are correct\n", len(texts))
}

func run() error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	config, err := nodenomad.LoadConfig("") // $NODENOMAD_CONTEXT
	if err != nil {
		return err
	}
	client, err := nodenomad.Connect(ctx, config)
	if err != nil {
		return err
	}
	defer client.Close()
	q := queue{client, "checksums/" + rand.Text() + "/"}

	progress, err := q.Subscribe(ctx, nodenomad.Channels{Names: []string{q.prefix}})
	if err != nil {
		return err
	}
	defer progress.Close()
	err = q.Batch(ctx, func(yield func(nodenomad.Op) bool) {
		for _, text := range texts {
			if !yield(nodenomad.PutOp(q.prefix+"job/"+text, nil)) {
				return
			}
		}
	})
	if err != nil {
		return err
	}
	results := make(chan error)
	for _, worker := range workers {
		go func() { results <- q.work(ctx, worker) }()
	}
	for range workers {
		err = errors.Join(err, <-results)
	}
	if err != nil {
		return err
	}
	for range texts {
		message, err := progress.Next(ctx)
		if errors.Is(err, nodenomad.ErrGap) {
			break // The remaining messages may be lost, but the results are stored.
		} else if err != nil {
			return err
		}
		fmt.Printf("%s\n", message.Value)
	}
	if err := q.check(ctx); err != nil {
		return err
	}
	_, err = q.DeletePrefix(ctx, q.prefix)
	return err
}

func (q queue) work(ctx context.Context, worker string) error {
	registration, err := q.Register(ctx, q.prefix+"worker/"+worker, nil)
	if err != nil {
		return err
	}
	for found := true; found && err == nil; {
		found, err = q.lead(ctx, worker)
	}
	return errors.Join(err, registration.Deregister(ctx))
}

// lead waits for the worker's turn, and completes the first job, if there is one.
func (q queue) lead(ctx context.Context, worker string) (found bool, err error) {
	lock, err := q.Campaign(ctx, q.prefix, []byte(worker))
	if err != nil {
		return false, err
	}
	defer func() { err = errors.Join(err, lock.Unlock(ctx)) }()
	ctx = lock.Context() // The work stops if the lock is lost.
	for job, err := range q.Range(ctx, nodenomad.Prefix(q.prefix+"job/"), nodenomad.Limit(1)) {
		if err != nil {
			return false, err
		}
		text := strings.TrimPrefix(job.Key, q.prefix+"job/")
		result, err := q.Txn(ctx, nodenomad.Txn{If: lock.Fence(), Then: []nodenomad.Op{
			nodenomad.DeleteOp(job.Key),
			nodenomad.PutOp(q.prefix+"sum/"+text, checksum(text)),
			nodenomad.IncrWithTTLOp(q.prefix+"completed", 1, nodenomad.TTL(time.Hour)),
		}})
		if err == nil && result.Held {
			_, err = q.Publish(ctx, q.prefix, fmt.Appendf(nil, "%s has completed %q", worker, text))
		}
		return true, err
	}
	return false, nil
}

// check verifies that each job was completed exactly once, and that no job or worker remains.
func (q queue) check(ctx context.Context) error {
	keys := []string{q.prefix + "completed"}
	want := []string{fmt.Sprint(len(texts))}
	for _, text := range texts {
		keys = append(keys, q.prefix+"sum/"+text)
		want = append(want, string(checksum(text)))
	}
	rows, err := q.GetMany(ctx, keys)
	if err != nil {
		return err
	}
	for i, row := range rows {
		if row == nil || string(row.Value) != want[i] {
			return fmt.Errorf("%s does not have the value %s", keys[i], want[i])
		}
	}
	count, err := q.Count(ctx, nodenomad.Prefix(q.prefix))
	if err == nil && count != int64(len(keys)) {
		err = fmt.Errorf("the queue has %d keys instead of %d", count, len(keys))
	}
	return err
}

func checksum(text string) []byte { return fmt.Appendf(nil, "%x", sha256.Sum256([]byte(text))) }
