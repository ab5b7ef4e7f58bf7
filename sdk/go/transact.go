// Optimistic transactions as closures: snapshot reads, buffered writes, and validation of the read set at commit.

package nodenomad

import (
	"context"
	"errors"
	"iter"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

// restartsMax is the number of restarts after which a transaction waits for a snapshot of all shards.
const restartsMax = 8

// A partial snapshot with more than namedMax reads restarts instead of advancing, and the next run names only so many.
// More than namedAtOnceMax earlier reads are sent only if the timestamp must advance.
const namedMax, namedAtOnceMax = 1000, 16

// reading is one read of a transaction. limit is the number of rows, negative for a reverse scan, or 0 for all.
type reading struct {
	keys  KeyRange
	limit int64
}

// errRestart ends a run whose partial snapshot cannot advance.
var errRestart = &Error{Message: "the transaction's snapshot cannot advance", kind: ErrConflict}

var errEnded = invalid("the transaction has ended")

// TransactOption configures [Client.Transact].
type TransactOption func(*transactSettings)

type transactSettings struct {
	maxRuns int
	scope   []KeyRange
}

// MaxRuns limits how often the closure runs before the transaction fails with its last conflict. The default is 20.
func MaxRuns(runs int) TransactOption { return func(s *transactSettings) { s.maxRuns = runs } }

// ReadsWithin declares that each read of the transaction lies within one of these ranges. The snapshot is then taken
// from their shards alone, and never has to advance. Any other read fails with [ErrInvalid].
func ReadsWithin(ranges ...KeyRange) TransactOption {
	return func(s *transactSettings) { s.scope = append(s.scope, ranges...) }
}

// Transact runs body in a serializable transaction, commits it and returns the commit timestamp.
//
// The transaction reads from one snapshot and buffers its writes. If something that it has read changes before the
// commit, body runs again, so body must have no other side effects. It never runs again after [ErrUnknownOutcome].
// After a conflict, the next run first waits for its turn on the keys that body has read.
//
// If body returns an error, nothing is written and Transact returns that error. A method of [Tx] that fails, other than
// with [ErrNotFound], fails the transaction even if body ignores the error. A transaction without writes needs no
// commit and returns the timestamp of its snapshot, or 0 if it has read nothing.
func (c *Client) Transact(
	ctx context.Context, body func(ctx context.Context, tx *Tx) error, options ...TransactOption,
) (_ Timestamp, err error) {
	ctx, end := c.settings.hooks.call(ctx, "Transact")
	defer func() { end(err) }()
	s := transactSettings{maxRuns: 20}
	for _, option := range options {
		option(&s)
	}
	var named []reading
	restarts, turn := 0, c.newTurn(body)
	defer func() { err = turn.end(ctx, err) }()
	for run := 1; ; run++ {
		tx := &Tx{client: c, turn: turn, scope: s.scope, readKeys: map[string]bool{}, writes: map[string]*pb.Operation{}}
		// The last run must not restart, because a transaction without writes never fails with a conflict.
		tx.mayBePartial = len(s.scope) == 0 && restarts < restartsMax && run < s.maxRuns
		tx.name(named)
		bodyErr := body(ctx, tx)
		request, err := tx.finish()
		if err == error(errRestart) {
			restarts, named = restarts+1, tx.named[:min(len(tx.named), namedMax)]
			continue
		}
		// Only the transaction's own failures cause another run, not a conflict that body has met elsewhere.
		if bodyErr != nil && !needsNewSnapshot(err) {
			return 0, bodyErr
		}
		if err == nil && len(request.Then) == 0 && request.Advance == "" {
			return Timestamp(request.At), nil
		}
		if err == nil {
			var response *pb.TxnResponse
			if response, err = turn.commit(tx.sticky(ctx), request); err == nil {
				return Timestamp(response.Ts), nil
			}
		}
		if !needsNewSnapshot(err) || run >= s.maxRuns {
			return 0, err
		}
		if !turn.pause(ctx, run) {
			last, _ := errors.AsType[*Error](err)
			return 0, c.interrupted(ctx, last)
		}
	}
}

func needsNewSnapshot(err error) bool {
	return errors.Is(err, ErrConflict) || errors.Is(err, ErrTooOld)
}

// Tx is one run of a transaction. It is safe for concurrent use until the closure returns, and unusable afterwards.
type Tx struct {
	client *Client
	turn   *turn
	scope  []KeyRange
	// snapshotting serializes the first reads, so that they share one snapshot.
	snapshotting sync.Mutex
	mayBePartial bool
	lastGateway  atomic.Pointer[gateway]

	mu         sync.Mutex
	at         Timestamp
	readKeys   map[string]bool
	readRanges []KeyRange
	writes     map[string]*pb.Operation
	// firstAdded is the key of the first addition. It is committed first, so that it takes no lock.
	firstAdded string
	// A partial snapshot is fresh only for the named keys. After a restart, the first read names them all.
	partial bool
	named   []reading
	isNamed map[reading]bool
	// advance is the cursor of a feed's batch.
	advance string
	// err is the first failure. Once it is set, every method returns it.
	err error
}

// Get returns the transaction's own write of a key, or else the key's row in the snapshot, or [ErrNotFound].
func (tx *Tx) Get(ctx context.Context, key string) (Row, error) {
	rows, err := tx.read(ctx, []string{key}, func(_ []string, at Timestamp) ([]*Row, error) {
		row, err := tx.client.Get(tx.sticky(ctx), key, At(at))
		if errors.Is(err, ErrNotFound) {
			return []*Row{nil}, nil
		}
		return []*Row{&row}, err
	})
	switch {
	case err != nil:
		return Row{}, err
	case rows[0] == nil:
		return Row{}, ErrNotFound
	}
	return *rows[0], nil
}

// GetMany is like [Tx.Get] for up to 1,024 keys, in one round. The rows are in order, and that of a missing key is nil.
func (tx *Tx) GetMany(ctx context.Context, keys []string) ([]*Row, error) {
	return tx.read(ctx, keys, func(unknown []string, at Timestamp) ([]*Row, error) {
		return tx.client.GetMany(tx.sticky(ctx), unknown, At(at))
	})
}

// read fetches the keys that the transaction has not overwritten, and applies its writes to all keys.
func (tx *Tx) read(
	ctx context.Context, keys []string, fetch func([]string, Timestamp) ([]*Row, error),
) ([]*Row, error) {
	var unknown []string
	var reads []reading
	if err := tx.locked(func() {
		for _, key := range keys {
			if own := tx.writes[key]; own == nil || additionIn(own) != nil {
				tx.readKeys[key] = true
				unknown, reads = append(unknown, key), append(reads, reading{keys: SingleKey(key)})
			}
		}
	}); err != nil {
		return nil, err
	}
	stored := map[string]*Row{}
	if len(unknown) > 0 {
		var get []byte
		if len(unknown) == 1 {
			get = []byte(unknown[0])
		}
		var fetched []*Row
		at, got, err := tx.snapshot(ctx, get, reads...)
		if got != nil {
			fetched = []*Row{rowFrom(got.Row)}
		} else if err == nil {
			fetched, err = fetch(unknown, at)
		}
		if err != nil {
			return nil, tx.fail(err)
		}
		for i, row := range fetched {
			stored[unknown[i]] = row
		}
	}
	rows := make([]*Row, len(keys))
	err := tx.try(func() (err error) {
		for i := 0; i < len(keys) && err == nil; i++ {
			rows[i], err = overlay(tx.writes[keys[i]], stored[keys[i]])
		}
		return err
	})
	return rows, err
}

// Put writes a key when the transaction commits. It copies the value.
func (tx *Tx) Put(key string, value []byte, ttl ...TTL) error {
	return tx.buffer(key, PutOp(key, value, ttl...))
}

// Delete deletes a key when the transaction commits.
func (tx *Tx) Delete(key string) error { return tx.buffer(key, DeleteOp(key)) }

func (tx *Tx) buffer(key string, op Op) error {
	if op.err != nil {
		return tx.fail(op.err)
	}
	return tx.try(func() (err error) {
		if tx.firstAdded == "" && additionIn(op.operation) != nil {
			tx.firstAdded = key
		}
		tx.writes[key], err = combine(tx.writes[key], op.operation)
		return err
	})
}

// Range iterates over the snapshot's rows, merged with the writes that the transaction made before the loop began. A
// concurrent change or insertion in the range is a conflict. If the loop ends early, that applies only up to its last
// row. The option [At] is not allowed.
func (tx *Tx) Range(ctx context.Context, keys KeyRange, options ...RangeOption) iter.Seq2[Row, error] {
	return func(yield func(Row, error) bool) {
		s, err := newScan(keys, options)
		if err == nil && s.at != 0 {
			err = invalid("a transaction reads only at its own snapshot")
		}
		if err == nil {
			err = tx.scan(ctx, s, func(row Row) bool { return yield(row, nil) })
		}
		if err != nil {
			yield(Row{}, tx.fail(err))
		}
	}
}

func (tx *Tx) scan(ctx context.Context, s scan, visit func(Row) bool) error {
	var written []string
	var index int
	if err := tx.locked(func() {
		index, tx.readRanges = len(tx.readRanges), append(tx.readRanges, s.keys)
		for key := range tx.writes {
			if s.keys.Contains(key) {
				written = append(written, key)
			}
		}
	}); err != nil {
		return err
	}
	var own []Row
	overwritten := map[string]bool{}
	for _, key := range written {
		overwritten[key] = true
		if row, err := tx.Get(ctx, key); err == nil && s.keysOnly {
			own = append(own, Row{Key: key})
		} else if err == nil {
			own = append(own, row)
		} else if !errors.Is(err, ErrNotFound) {
			return err
		}
	}
	slices.SortFunc(own, func(a, b Row) int { return s.compare(a.Key, b.Key) })

	count, stopped := 0, false
	deliver := func(row Row) {
		count++
		if stopped = !visit(row) || count == s.limit; stopped {
			tx.narrow(index, row.Key, s.reverse)
		}
	}
	stored := s
	if s.limit > 0 {
		// Each own write can hide one stored row. An overflow means no limit.
		stored.limit = max(s.limit+len(overwritten), 0)
	}
	read := reading{s.keys, int64(stored.limit)}
	if s.reverse {
		read.limit = -read.limit
	}
	var err error
	if stored.at, _, err = tx.snapshot(ctx, nil, read); err != nil {
		return err
	}
	err = stored.run(tx.sticky(ctx), tx.client, func(row Row) bool {
		for ; !stopped && len(own) > 0 && s.compare(own[0].Key, row.Key) <= 0; own = own[1:] {
			deliver(own[0])
		}
		if !stopped && !overwritten[row.Key] {
			deliver(row)
		}
		return !stopped
	})
	for ; err == nil && !stopped && len(own) > 0; own = own[1:] {
		deliver(own[0])
	}
	return err
}

// narrow shrinks a range of the read set to the part that a scan has seen, which ends with the key last.
func (tx *Tx) narrow(index int, last string, reverse bool) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if reverse {
		tx.readRanges[index].Start = last
	} else {
		tx.readRanges[index].End = successor(last)
	}
}

// snapshot returns the timestamp at which to read. The transaction's first read chooses it. If that takes a request,
// the node may also read the key get at that timestamp, which saves a round trip.
func (tx *Tx) snapshot(
	ctx context.Context, get []byte, reads ...reading,
) (at Timestamp, got *pb.GetResponse, err error) {
	for _, read := range reads {
		if len(tx.scope) > 0 && !slices.ContainsFunc(tx.scope, func(r KeyRange) bool { return r.covers(read.keys) }) {
			return 0, nil, invalid("the read at %q is outside the ranges of ReadsWithin", read.keys.Start)
		}
	}
	tx.snapshotting.Lock()
	defer tx.snapshotting.Unlock()
	err = tx.locked(func() { at = tx.at })
	added := slices.DeleteFunc(slices.Clone(reads), func(read reading) bool { return tx.isNamed[read] })
	if err != nil || at != 0 && (!tx.partial || len(added) == 0) {
		return at, nil, err
	}
	var response *pb.SnapshotResponse
	switch {
	case tx.partial:
		response, err = tx.extend(ctx, at, get, added)
	case tx.mayBePartial:
		all := rangesOf(slices.Concat(reads, tx.named))
		response, err = tx.turn.snapshot(tx.sticky(ctx), &pb.SnapshotRequest{Reading: all, Get: get})
	default:
		response, err = tx.turn.snapshot(tx.sticky(ctx), &pb.SnapshotRequest{Ranges: protoRanges(tx.scope), Get: get})
	}
	if err != nil {
		return 0, nil, err
	}
	mustRestart := tx.partial && !response.Partial
	at = Timestamp(response.At)
	err = tx.locked(func() {
		tx.at, tx.partial = at, response.Partial
		tx.name(added)
	})
	if mustRestart {
		return 0, nil, tx.fail(errRestart)
	}
	return at, response.Got, err
}

// extend makes a partial snapshot fresh for further reads. The response is not partial if that is impossible.
func (tx *Tx) extend(ctx context.Context, at Timestamp, get []byte, added []reading) (*pb.SnapshotResponse, error) {
	send := func(earlier []reading) (*pb.SnapshotResponse, error) {
		request := &pb.SnapshotRequest{Extend: uint64(at), Reading: rangesOf(added), Earlier: rangesOf(earlier), Get: get}
		for _, read := range slices.Concat(added, earlier) {
			request.Limits = append(request.Limits, read.limit)
		}
		return tx.client.snapshot(tx.sticky(ctx), request)
	}
	if len(tx.named) > namedAtOnceMax {
		if response, err := send(nil); err != nil || Timestamp(response.At) == at {
			return response, err
		}
	}
	if len(tx.named) > namedMax {
		return &pb.SnapshotResponse{}, nil
	}
	return send(tx.named)
}

func (tx *Tx) name(reads []reading) {
	for _, read := range reads {
		if tx.isNamed == nil {
			tx.isNamed = map[reading]bool{}
		}
		tx.named, tx.isNamed[read] = append(tx.named, read), true
	}
}

func rangesOf(reads []reading) (encoded []*pb.KeyRange) {
	for _, read := range reads {
		encoded = append(encoded, read.keys.proto())
	}
	return encoded
}

func protoRanges(ranges []KeyRange) (encoded []*pb.KeyRange) {
	for _, keys := range ranges {
		encoded = append(encoded, keys.proto())
	}
	return encoded
}

// sticky returns a context whose requests stay with the transaction's gateway.
func (tx *Tx) sticky(ctx context.Context) context.Context {
	return context.WithValue(ctx, lastGatewayKey{}, &tx.lastGateway)
}

// locked runs action with the lock held, unless the transaction has failed or ended.
func (tx *Tx) locked(action func()) error {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.err == nil {
		action()
	}
	return tx.err
}

// try is like locked, for an action whose error fails the transaction.
func (tx *Tx) try(action func() error) error {
	return tx.locked(func() { tx.err = action() })
}

func (tx *Tx) fail(err error) error {
	// An earlier failure takes precedence.
	_ = tx.locked(func() { tx.err = err })
	return err
}

// finish ends the transaction, and returns its commit request or its first failure.
func (tx *Tx) finish() (*pb.TxnRequest, error) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.err != nil {
		return nil, tx.err
	}
	tx.err = errEnded
	request := &pb.TxnRequest{At: uint64(tx.at), Advance: tx.advance}
	if tx.firstAdded != "" {
		request.Then = append(request.Then, tx.writes[tx.firstAdded])
	}
	for _, key := range slices.Sorted(maps.Keys(tx.writes)) {
		if key != tx.firstAdded || key == "" {
			request.Then = append(request.Then, tx.writes[key])
		}
	}
	for _, key := range slices.Sorted(maps.Keys(tx.readKeys)) {
		request.Reads = append(request.Reads, &pb.Read{What: &pb.Read_Key{Key: []byte(key)}})
	}
	for _, keys := range tx.readRanges {
		request.Reads = append(request.Reads, &pb.Read{What: &pb.Read_Range{Range: keys.proto()}})
	}
	return request, nil
}
