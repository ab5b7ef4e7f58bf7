// Operations on single keys.

package nodenomad

import (
	"bytes"
	"context"
	"time"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

// Timestamp is a value of the cluster's hybrid logical clock. Timestamps order writes and identify snapshots.
type Timestamp uint64

// Time returns the timestamp's wall-clock part, which has a resolution of one millisecond.
func (t Timestamp) Time() time.Time { return time.UnixMilli(int64(t >> 16)) }

// Row is a key with its value.
type Row struct {
	Key   string
	Value []byte
	// Timestamp is that of the write that stored the value. It is 0 for a transaction's own uncommitted write.
	Timestamp Timestamp
	// ExpiresAt is the zero time if the key does not expire.
	ExpiresAt time.Time
	// Collection reports that the key holds a collection, such as a set, instead of a value.
	Collection bool
}

func rowFrom(row *pb.Row) *Row {
	if row == nil {
		return nil
	}
	return &Row{string(row.Key), row.Value, Timestamp(row.Ts), expiryFrom(row.ExpiresAtMs), row.Collection}
}

func expiryFrom(ms uint64) time.Time {
	if ms == 0 {
		return time.Time{}
	}
	return time.UnixMilli(int64(ms))
}

// GetOption configures [Client.Get] and [Client.GetMany]. See [At], [Stale], [Linearizable] and [SkipRenewal].
type GetOption interface{ applyToGet(*pb.GetRequest) }

// ReadOption configures [Client.Get], [Client.Range], [Client.Query] and the reads of a collection.
type ReadOption interface {
	GetOption
	RangeOption
	QueryOption
	CollectionOption
}

// At reads the state at a timestamp. The read fails with [ErrTooOld] if the cluster no longer retains that state.
func At(ts Timestamp) ReadOption { return atOption(ts) }

type atOption Timestamp

func (o atOption) applyToGet(r *pb.GetRequest) { r.At = uint64(o) }
func (o atOption) applyToScan(s *scan)         { s.at = Timestamp(o) }
func (o atOption) applyToQuery(q *query)       { q.at = Timestamp(o) }

// Stale reads from any replica. The read needs no quorum, and its result may be out of date.
func Stale() GetOption { return consistencyOption(pb.Consistency_CONSISTENCY_STALE) }

// Linearizable sees every write that was acknowledged before the call, even if the key's data class has reads=stale.
func Linearizable() GetOption { return consistencyOption(pb.Consistency_CONSISTENCY_LINEARIZABLE) }

type consistencyOption pb.Consistency

func (o consistencyOption) applyToGet(r *pb.GetRequest) { r.Consistency = pb.Consistency(o) }

// SkipRenewal reads a key without extending its life, although its data class has renew=yes.
func SkipRenewal() GetOption { return skipRenewalOption{} }

type skipRenewalOption struct{}

func (skipRenewalOption) applyToGet(r *pb.GetRequest) { r.SkipRenewal = true }

// PutOption configures [Client.Put]. It is a [TTL] or a [Condition].
type PutOption interface{ applyToPut(*pb.PutRequest) error }

// TTL makes a key expire after a duration, which is rounded up to milliseconds. 0 means the TTL of the key's data
// class, or else never.
//
//	client.Put(ctx, "session/7", value, nodenomad.TTL(time.Hour))
type TTL time.Duration

func (t TTL) milliseconds() (uint64, error) {
	if t < 0 {
		return 0, invalid("the time to live %v is negative", time.Duration(t))
	}
	const unit = uint64(time.Millisecond)
	return (uint64(t) + unit - 1) / unit, nil
}

func (t TTL) applyToPut(r *pb.PutRequest) (err error) {
	r.TtlMs, err = t.milliseconds()
	return err
}

// Condition tests a key's current state. Create it with [IfExists], [IfAbsent], [IfValue] or [IfTimestamp].
type Condition struct{ test *pb.Condition }

// IfExists holds if the key exists.
func IfExists() Condition {
	return Condition{&pb.Condition{Test: &pb.Condition_Exists{Exists: true}}}
}

// IfAbsent holds if the key does not exist.
func IfAbsent() Condition {
	return Condition{&pb.Condition{Test: &pb.Condition_Exists{Exists: false}}}
}

// IfValue holds if the key has exactly this value.
func IfValue(value []byte) Condition {
	return Condition{&pb.Condition{Test: &pb.Condition_Value{Value: bytes.Clone(value)}}}
}

// IfTimestamp holds if the key was last written at this timestamp.
func IfTimestamp(ts Timestamp) Condition {
	return Condition{&pb.Condition{Test: &pb.Condition_Ts{Ts: uint64(ts)}}}
}

// storeIn fails instead of dropping a condition, which would make a write less safe than its caller intends.
func (c Condition) storeIn(field **pb.Condition) error {
	switch {
	case c.test == nil:
		return invalid("the condition is empty")
	case *field != nil:
		return invalid("a write can have only one condition; use a transaction")
	}
	*field = c.test
	return nil
}

func (c Condition) applyToPut(r *pb.PutRequest) error { return c.storeIn(&r.Condition) }

// Get returns a key's row, or [ErrNotFound]. By default, it sees every write that was acknowledged before the call,
// unless the key's data class has reads=stale.
func (c *Client) Get(ctx context.Context, key string, options ...GetOption) (_ Row, err error) {
	ctx, end := c.settings.hooks.call(ctx, "Get")
	defer func() { end(err) }()
	request := &pb.GetRequest{Key: []byte(key)}
	for _, option := range options {
		option.applyToGet(request)
	}
	response, err := read(ctx, c, "Get", services.Get, request)
	if err != nil {
		return Row{}, err
	}
	if response.Row == nil {
		return Row{}, ErrNotFound
	}
	return *rowFrom(response.Row), nil
}

// Put writes a key and returns the write's timestamp. If a condition does not hold, the error is a [*ConditionError].
func (c *Client) Put(ctx context.Context, key string, value []byte, options ...PutOption) (_ Timestamp, err error) {
	ctx, end := c.settings.hooks.call(ctx, "Put")
	defer func() { end(err) }()
	request := &pb.PutRequest{Key: []byte(key), Value: value, AllowAccepted: true}
	for _, option := range options {
		if err := option.applyToPut(request); err != nil {
			return 0, err
		}
	}
	response, err := write[*pb.PutRequest, *pb.PutResponse]{
		method: "Put", call: services.Put, request: request, id: &request.Id,
	}.run(ctx, c)
	if err != nil {
		return 0, err
	}
	if !response.Done {
		return 0, &ConditionError{rowFrom(response.Current)}
	}
	return Timestamp(response.Ts), nil
}

// DeleteResult is the result of [Client.Delete].
type DeleteResult struct {
	Existed   bool
	Timestamp Timestamp
}

// Delete deletes a key, which need not exist. It takes at most one condition. If that condition does not hold, the
// error is a [*ConditionError].
func (c *Client) Delete(ctx context.Context, key string, condition ...Condition) (_ DeleteResult, err error) {
	ctx, end := c.settings.hooks.call(ctx, "Delete")
	defer func() { end(err) }()
	request := &pb.DeleteRequest{Key: []byte(key), AllowAccepted: true}
	for _, condition := range condition {
		if err := condition.storeIn(&request.Condition); err != nil {
			return DeleteResult{}, err
		}
	}
	response, err := write[*pb.DeleteRequest, *pb.DeleteResponse]{
		method: "Delete", call: services.Delete, request: request, id: &request.Id,
	}.run(ctx, c)
	if err != nil {
		return DeleteResult{}, err
	}
	if !response.Done {
		return DeleteResult{}, &ConditionError{rowFrom(response.Current)}
	}
	return DeleteResult{response.Existed, Timestamp(response.Ts)}, nil
}

// IncrResult is the result of [Client.Incr].
type IncrResult struct {
	Sum       int64
	Timestamp Timestamp
}

// Incr adds to the decimal integer that a key holds. A missing key counts as 0.
func (c *Client) Incr(ctx context.Context, key string, by int64) (IncrResult, error) {
	return c.IncrWithTTL(ctx, key, by, 0)
}

// IncrWithTTL is like [Client.Incr]. The TTL applies if the call creates the key; an existing key keeps its expiry time.
func (c *Client) IncrWithTTL(ctx context.Context, key string, by int64, ttl TTL) (_ IncrResult, err error) {
	ctx, end := c.settings.hooks.call(ctx, "Incr")
	defer func() { end(err) }()
	request := &pb.IncrRequest{Key: []byte(key), By: by, AllowAccepted: true}
	if request.TtlMs, err = ttl.milliseconds(); err != nil {
		return IncrResult{}, err
	}
	response, err := write[*pb.IncrRequest, *pb.IncrResponse]{
		method: "Incr", call: services.Incr, request: request, id: &request.Id,
	}.run(ctx, c)
	if err != nil {
		return IncrResult{}, err
	}
	return IncrResult{response.Value, Timestamp(response.Ts)}, nil
}

// Expire sets a key's time to live, and returns whether the key exists. It keeps the value, but counts as a write. The
// call has no write ID, so it fails with [ErrUnknownOutcome] if the response is lost.
func (c *Client) Expire(ctx context.Context, key string, ttl TTL) (_ bool, err error) {
	ctx, end := c.settings.hooks.call(ctx, "Expire")
	defer func() { end(err) }()
	ms, err := ttl.milliseconds()
	if err != nil || ms == 0 {
		return false, invalid("the time to live must be positive; Persist removes it")
	}
	request := &pb.ExpireRequest{Key: []byte(key), Change: &pb.ExpireRequest_TtlMs{TtlMs: ms}}
	response, err := writeOnce(ctx, c, "Expire", 0, services.Expire, request)
	return response.GetExisted(), err
}

// Persist is like [Client.Expire], but makes the key permanent, even if its data class has a TTL.
func (c *Client) Persist(ctx context.Context, key string) (_ bool, err error) {
	ctx, end := c.settings.hooks.call(ctx, "Persist")
	defer func() { end(err) }()
	request := &pb.ExpireRequest{Key: []byte(key), Change: &pb.ExpireRequest_Persist{Persist: true}}
	response, err := writeOnce(ctx, c, "Expire", 0, services.Expire, request)
	return response.GetExisted(), err
}

// Snapshot returns a timestamp at or above every write that was acknowledged before the call, for use with [At] and
// [After]. If ranges are given, that guarantee covers only their keys, and only their shards need a quorum.
func (c *Client) Snapshot(ctx context.Context, ranges ...KeyRange) (Timestamp, error) {
	response, err := c.snapshot(ctx, &pb.SnapshotRequest{Ranges: protoRanges(ranges)})
	return Timestamp(response.GetAt()), err
}

func (c *Client) snapshot(ctx context.Context, request *pb.SnapshotRequest) (_ *pb.SnapshotResponse, err error) {
	ctx, end := c.settings.hooks.call(ctx, "Snapshot")
	defer func() { end(err) }()
	return read(ctx, c, "Snapshot", services.Snapshot, request)
}
