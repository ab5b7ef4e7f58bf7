package main

import (
	"cmp"
	"context"
	"fmt"
	"hash/fnv"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync/atomic"
)

// The defaults of YCSB's core workloads, and the index of its Redis binding.
const (
	ycsbFields     = 10
	ycsbFieldBytes = 100
	ycsbScanMax    = 100
	ycsbSkew       = 0.99
	ycsbIndex      = "_indices"
	ycsbLoadBatch  = 100
)

// ycsbRecords counts the records that this process has written. The first workload loads them.
type ycsbRecords struct {
	count atomic.Int64
	// cumulative has the Zipfian weights of the loaded records. The standard library needs a skew above 1.
	cumulative []float64
}

func hashOf(text string) uint64 {
	hash := fnv.New64a()
	hash.Write([]byte(text))
	return hash.Sum64()
}

// ycsbKey scatters the records, so that the popular ones are not neighbors.
func ycsbKey(record int) string { return fmt.Sprint("user", hashOf(strconv.Itoa(record))>>1) }

func ycsbScore(key string) string { return strconv.Itoa(int(int32(hashOf(key)))) }

func ycsbField(number int) []string {
	value := make([]byte, ycsbFieldBytes)
	for index := range value {
		value[index] = ' ' + rand.N[byte](95)
	}
	return []string{"field" + strconv.Itoa(number), string(value)}
}

// nextInsert returns the two commands that add a record.
func (y *ycsbRecords) nextInsert() [][]string {
	key := ycsbKey(int(y.count.Add(1) - 1))
	hash := []string{"HMSET", key}
	for number := range ycsbFields {
		hash = append(hash, ycsbField(number)...)
	}
	return [][]string{hash, {"ZADD", ycsbIndex, ycsbScore(key), key}}
}

func (y *ycsbRecords) rank() int {
	rank, _ := slices.BinarySearch(y.cumulative, rand.Float64()*y.cumulative[len(y.cumulative)-1])
	return rank
}

func (y *ycsbRecords) load(c redisConnection, records int) (err error) {
	for sum := 0.0; len(y.cumulative) < records && err == nil; {
		var commands [][]string
		for range min(ycsbLoadBatch, records-len(y.cumulative)) {
			sum += math.Pow(float64(len(y.cumulative)+1), -ycsbSkew)
			y.cumulative, commands = append(y.cumulative, sum), append(commands, y.nextInsert()...)
		}
		_, err = c.pipeline(nil, commands...)
	}
	return err
}

func (c redisConnection) pipeline(found func(string), commands ...[]string) (int, error) {
	var message []byte
	for _, command := range commands {
		message = fmt.Appendf(message, "*%d\r\n", len(command))
		for _, argument := range command {
			message = fmt.Appendf(message, "$%d\r\n%s\r\n", len(argument), argument)
		}
	}
	if _, err := c.Write(message); err != nil {
		return 0, err
	}
	return c.replies(len(commands), found)
}

// workload issues the commands of YCSB's Redis binding, which waits for each reply before its next command.
func (y *ycsbRecords) workload(c redisConnection, r *request) (call, error) {
	read := func(key string) (int, error) { return c.pipeline(nil, []string{"HGETALL", key}) }
	update := func(key string) (int, error) {
		return c.pipeline(nil, append([]string{"HMSET", key}, ycsbField(rand.N(ycsbFields))...))
	}
	insert := func(string) (int, error) {
		commands := y.nextInsert()
		_, hashErr := c.pipeline(nil, commands[0])
		size, err := c.pipeline(nil, commands[1])
		return size, cmp.Or(hashErr, err)
	}
	readLatest := func(string) (int, error) {
		// Each caller can have one insert in progress.
		return read(ycsbKey(max(0, int(y.count.Load())-r.Callers-1-y.rank())))
	}
	scan := func(start string) (int, error) {
		var keys []string
		command := []string{"ZRANGEBYSCORE", ycsbIndex, ycsbScore(start), "+inf", "LIMIT", "0", strconv.Itoa(1 + rand.N(ycsbScanMax))}
		size, err := c.pipeline(func(key string) { keys = append(keys, key) }, command)
		for ; len(keys) > 0 && err == nil; keys = keys[1:] {
			size, err = read(keys[0])
		}
		return size, err
	}
	readModifyWrite := func(key string) (int, error) {
		size, readErr := read(key)
		_, err := update(key)
		return size, cmp.Or(readErr, err)
	}
	mix, isKnown := map[string]struct {
		share        float64
		usual, other func(string) (int, error)
	}{
		"a": {0.5, read, update}, "b": {0.95, read, update}, "c": {1, read, nil},
		"d": {0.95, readLatest, insert}, "e": {0.95, scan, insert}, "f": {0.5, read, readModifyWrite},
	}[r.Text]
	if !isKnown {
		return nil, errUnknownCall
	}
	return func(context.Context, []string) (int, error) {
		if rand.Float64() < mix.share {
			return mix.usual(ycsbKey(y.rank()))
		}
		return mix.other(ycsbKey(y.rank()))
	}, y.load(c, r.Choices)
}
