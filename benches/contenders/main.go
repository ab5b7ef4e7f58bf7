// Command contenders lets many clients contend for one lock of NodeNomad or etcd, and prints figures as JSON.
// ../locks.py runs it. It fails if two contenders hold the lock at once, or if a token does not increase.
package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"flag"
	"log"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	nodenomad "nodenomad.invalid/sdk/go"
)

const (
	ttlSeconds = 15
	// A measured turn releases the lock at once. The turns of the warm-up take this long, so that an overlap would show.
	warmUpHold = 2 * time.Millisecond
	// How long the contenders can take to connect, and to drain the queue at the end.
	margin = 2 * time.Minute
)

// acquire waits for the lock, and returns its fencing token and the function that releases it.
type acquire func(context.Context) (uint64, func(context.Context) error, error)

func connectNodeNomad(ctx context.Context, contextFile, name string) acquire {
	client := must(nodenomad.Connect(ctx, must(nodenomad.LoadConfig(contextFile))))
	return func(ctx context.Context) (uint64, func(context.Context) error, error) {
		lock, err := client.Lock(ctx, name, nodenomad.TTL(ttlSeconds*time.Second))
		if err != nil {
			return 0, nil, err
		}
		return lock.Token(), lock.Unlock, nil
	}
}

// connectEtcd keeps one session for all turns, which is the fastest way to use the package.
func connectEtcd(endpoints []string, name string) acquire {
	client := must(etcd.New(etcd.Config{Endpoints: endpoints}))
	mutex := concurrency.NewMutex(must(concurrency.NewSession(client, concurrency.WithTTL(ttlSeconds))), name)
	return func(ctx context.Context) (uint64, func(context.Context) error, error) {
		if err := mutex.Lock(ctx); err != nil {
			return 0, nil, err
		}
		return uint64(mutex.Header().Revision), mutex.Unlock, nil
	}
}

type contest struct {
	// The turns that begin between these times are measured.
	start, end time.Time

	isHeld    atomic.Bool
	lastToken atomic.Uint64
	handOvers atomic.Int64
}

// record has the measured turns of one contender.
type record struct {
	waits []time.Duration
	// overtaken is the highest number of other turns during one wait.
	overtaken int64
}

func (c *contest) contend(ctx context.Context, lock acquire, r *record) {
	for time.Now().Before(c.end) {
		asked, before := time.Now(), c.handOvers.Load()
		token, unlock, err := lock(ctx)
		check(err)
		if c.isHeld.Swap(true) {
			log.Fatal("two contenders hold the lock")
		}
		if last := c.lastToken.Swap(token); token <= last {
			log.Fatalf("the token %d follows %d", token, last)
		}
		others := c.handOvers.Add(1) - 1 - before
		if now := time.Now(); now.Before(c.start) {
			time.Sleep(warmUpHold)
		} else if now.Before(c.end) {
			r.waits = append(r.waits, now.Sub(asked))
			r.overtaken = max(r.overtaken, others)
		}
		c.isHeld.Store(false)
		check(unlock(ctx))
	}
}

func summarize(records []record, duration time.Duration) map[string]float64 {
	var waits []time.Duration
	var turns []int
	var overtaken int64
	for _, r := range records {
		waits = append(waits, r.waits...)
		turns = append(turns, len(r.waits))
		overtaken = max(overtaken, r.overtaken)
	}
	if len(waits) == 0 {
		log.Fatal("no contender got the lock during the measurement")
	}
	slices.Sort(waits)
	return map[string]float64{
		"hand-overs/s":                      float64(len(waits)) / duration.Seconds(),
		"median wait, ms":                   waits[len(waits)/2].Seconds() * 1000,
		"longest wait, ms":                  waits[len(waits)-1].Seconds() * 1000,
		"turns of a contender, fewest":      float64(slices.Min(turns)),
		"turns of a contender, most":        float64(slices.Max(turns)),
		"turns of others in one wait, most": float64(overtaken),
	}
}

func main() {
	contextFile := flag.String("context", "", "the SDK context of a NodeNomad cluster")
	endpoints := flag.String("etcd", "", "the endpoints of an etcd cluster, separated by commas")
	contenders := flag.Int("contenders", 100, "the number of contenders, each with its own client")
	warmUp := flag.Duration("warm-up", 2*time.Second, "the time before the measurement")
	duration := flag.Duration("duration", 10*time.Second, "the time of the measurement")
	flag.Parse()
	if (*contextFile == "") == (*endpoints == "") {
		log.Fatal("pass either -context or -etcd")
	}
	ctx, cancel := context.WithTimeout(context.Background(), *warmUp+*duration+margin)
	defer cancel()

	// A new name keeps the history of earlier runs out of this one.
	name := "bench-" + rand.Text()
	locks := make([]acquire, *contenders)
	for i := range locks {
		if *contextFile != "" {
			locks[i] = connectNodeNomad(ctx, *contextFile, name)
		} else {
			locks[i] = connectEtcd(strings.Split(*endpoints, ","), name)
		}
	}

	start := time.Now().Add(*warmUp)
	c := contest{start: start, end: start.Add(*duration)}
	records := make([]record, len(locks))
	var running sync.WaitGroup
	for i, lock := range locks {
		running.Go(func() { c.contend(ctx, lock, &records[i]) })
	}
	running.Wait()
	check(json.NewEncoder(os.Stdout).Encode(summarize(records, *duration)))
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
