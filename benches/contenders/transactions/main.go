// Command transactions repeats one kind of transaction from several callers, in NodeNomad or etcd, and prints what it has
// counted as JSON. ../../popular_keys.py runs several of these processes at once.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	nodenomad "nodenomad.invalid/sdk/go"
)

const (
	// Half of the accounts are in each shard.
	accounts = 10_000
	skew     = 0.99
	timeout  = 30 * time.Second
)

// transaction is what both systems offer to a function. A missing key counts as 0.
type transaction interface {
	get(key string) (int64, error)
	put(key string, value int64) error
}

// transact runs a function until it commits.
type transact func(context.Context, func(transaction) error) error

type nomadTransaction struct {
	ctx context.Context
	tx  *nodenomad.Tx
}

func (t nomadTransaction) get(key string) (int64, error) {
	row, err := t.tx.Get(t.ctx, key)
	if errors.Is(err, nodenomad.ErrNotFound) {
		return 0, nil
	} else if err != nil {
		return 0, err
	}
	return strconv.ParseInt(string(row.Value), 10, 64)
}

func (t nomadTransaction) put(key string, value int64) error {
	return t.tx.Put(key, strconv.AppendInt(nil, value, 10))
}

type etcdTransaction struct{ stm concurrency.STM }

func (t etcdTransaction) get(key string) (int64, error) {
	return strconv.ParseInt(cmp.Or(t.stm.Get(key), "0"), 10, 64)
}

func (t etcdTransaction) put(key string, value int64) error {
	t.stm.Put(key, strconv.FormatInt(value, 10))
	return nil
}

func connectNodeNomad(contextFile string) transact {
	client := must(nodenomad.Connect(context.Background(), must(nodenomad.LoadConfig(contextFile))))
	return func(ctx context.Context, body func(transaction) error) error {
		_, err := client.Transact(ctx, func(ctx context.Context, tx *nodenomad.Tx) error {
			return body(nomadTransaction{ctx, tx})
		})
		return err
	}
}

func connectEtcd(endpoints []string) transact {
	client := must(etcd.New(etcd.Config{Endpoints: endpoints}))
	return func(ctx context.Context, body func(transaction) error) error {
		apply := func(stm concurrency.STM) error { return body(etcdTransaction{stm}) }
		_, err := concurrency.NewSTM(client, apply, concurrency.WithAbortContext(ctx))
		return err
	}
}

func change(t transaction, key string, by int64) error {
	value, err := t.get(key)
	if err != nil {
		return err
	}
	return t.put(key, value+by)
}

// zipfian returns a function that chooses the rank of an account. The standard library needs a skew above 1.
func zipfian(count int) func() int {
	cumulative, sum := make([]float64, count), 0.0
	for rank := range cumulative {
		sum += math.Pow(float64(rank+1), -skew)
		cumulative[rank] = sum
	}
	return func() int {
		rank, _ := slices.BinarySearch(cumulative, rand.Float64()*sum)
		return rank
	}
}

// workload returns a function that creates the body of a caller's next transaction. The shards meet at `m`.
func workload(kind, name string, stock int64) func(caller int) func(transaction) error {
	stockKey, rank := "a/"+name+"/stock", zipfian(accounts/2)
	return func(caller int) func(transaction) error {
		order := fmt.Sprintf("a/%s/order/%x", name, rand.Uint64())
		switch kind {
		case "stock":
			return func(t transaction) error { return errors.Join(change(t, stockKey, -1), t.put(order, 1)) }
		case "uncontended":
			own := fmt.Sprintf("%s/%d/%d", stockKey, os.Getpid(), caller)
			return func(t transaction) error { return errors.Join(change(t, own, -1), t.put(order, 1)) }
		case "addition":
			return func(t transaction) error {
				return errors.Join(t.(nomadTransaction).tx.Add(stockKey, -1, nodenomad.Min(-stock)), t.put(order, 1))
			}
		case "transfer":
			keys := []string{fmt.Sprintf("a/%s/%d", name, rank()), fmt.Sprintf("z/%s/%d", name, rank())}
			if rand.N(2) == 0 {
				slices.Reverse(keys)
			}
			return func(t transaction) error { return errors.Join(change(t, keys[0], -1), change(t, keys[1], 1)) }
		}
		log.Fatalf("unknown workload %q", kind)
		return nil
	}
}

type counts struct {
	// LatenciesMs and Runs cover the commits that have ended during the measurement.
	LatenciesMs []float64 `json:"latencies_ms"`
	Runs        int       `json:"runs"`
	// The other counts cover all calls.
	Commits  int `json:"commits"`
	SoldOut  int `json:"sold_out"`
	Failures int `json:"failures"`
}

func main() {
	contextFile := flag.String("context", "", "the SDK context of a NodeNomad cluster")
	endpoints := flag.String("etcd", "", "the endpoints of an etcd cluster, separated by commas")
	kind := flag.String("workload", "stock", "stock, uncontended, addition or transfer")
	name := flag.String("name", "", "the part of the keys that tells measurements apart")
	callers := flag.Int("callers", 16, "the number of callers, which share one client")
	stock := flag.Int64("stock", math.MaxInt64, "how many additions can succeed")
	startMs := flag.Int64("start", 0, "the end of the warm-up, in milliseconds since 1970")
	duration := flag.Duration("duration", 10*time.Second, "the time of the measurement")
	flag.Parse()
	var run transact
	if *contextFile != "" {
		run = connectNodeNomad(*contextFile)
	} else {
		run = connectEtcd(strings.Split(*endpoints, ","))
	}
	next, start := workload(*kind, *name, *stock), time.UnixMilli(*startMs)
	end, total := start.Add(*duration), counts{LatenciesMs: []float64{}}
	var mu sync.Mutex
	var running sync.WaitGroup
	for caller := range *callers {
		running.Go(func() {
			for began := time.Now(); began.Before(end); began = time.Now() {
				body, runs := next(caller), 0
				ctx, cancel := context.WithTimeout(context.Background(), timeout)
				err := run(ctx, func(t transaction) error { runs++; return body(t) })
				cancel()
				now := time.Now()
				mu.Lock()
				switch {
				case errors.Is(err, nodenomad.ErrBoundExceeded):
					total.SoldOut++
				case err != nil:
					total.Failures++
					log.Print(err)
				default:
					total.Commits++
					if now.After(start) && now.Before(end) {
						total.LatenciesMs = append(total.LatenciesMs, now.Sub(began).Seconds()*1000)
						total.Runs += runs
					}
				}
				mu.Unlock()
			}
		})
	}
	running.Wait()
	must(0, json.NewEncoder(os.Stdout).Encode(total))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
