// Additions with bounds, and how a transaction combines several writes of one key.

package nodenomad

import (
	"bytes"
	"context"
	"math"
	"strconv"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

// Bound limits the sum of an addition. Create it with [Min] or [Max].
type Bound func(*pb.AddOperation)

// Min makes an addition fail with [ErrBoundExceeded] if its sum would be lower.
func Min(sum int64) Bound { return func(add *pb.AddOperation) { add.Min = &sum } }

// Max makes an addition fail with [ErrBoundExceeded] if its sum would be higher.
func Max(sum int64) Bound { return func(add *pb.AddOperation) { add.Max = &sum } }

func newAddition(by int64, ttl TTL, bounds []Bound) (*pb.AddOperation, error) {
	ms, err := ttl.milliseconds()
	add := &pb.AddOperation{By: by, TtlMs: ms}
	for _, bound := range bounds {
		bound(add)
	}
	return add, err
}

// IncrWithin is like [Client.IncrWithTTL], but changes nothing if the sum would be outside the bounds.
func (c *Client) IncrWithin(
	ctx context.Context, key string, by int64, ttl TTL, bounds ...Bound,
) (_ IncrResult, err error) {
	ctx, end := c.settings.hooks.call(ctx, "Add")
	defer func() { end(err) }()
	request := &pb.AddRequest{Key: []byte(key)}
	if request.Add, err = newAddition(by, ttl, bounds); err != nil {
		return IncrResult{}, err
	}
	response, err := write[*pb.AddRequest, *pb.IncrResponse]{
		method: "Add", call: services.Add, request: request, id: &request.Id,
	}.run(ctx, c)
	return IncrResult{response.GetValue(), Timestamp(response.GetTs())}, err
}

// IncrWithinOp is like [IncrWithTTLOp], but the whole transaction fails if the sum would be outside the bounds.
func IncrWithinOp(key string, by int64, ttl TTL, bounds ...Bound) Op {
	add, err := newAddition(by, ttl, bounds)
	return Op{additionOf([]byte(key), add), err}
}

// Add adds to the decimal integer that a key holds when the transaction commits. It reads nothing, so other writes of
// the key are no conflict, unless the transaction also reads it. Add to the most popular key first: it takes no lock.
//
// If the sum would be outside the bounds, the transaction writes nothing, does not run again, and fails with
// [ErrBoundExceeded]. A later put or delete of the key replaces the addition.
func (tx *Tx) Add(key string, by int64, bounds ...Bound) error {
	return tx.buffer(key, IncrWithinOp(key, by, 0, bounds...))
}

// PutKeepingTTL is like [Tx.Put], but an existing value passes on its expiry time, and ttl applies only to a new key.
func (tx *Tx) PutKeepingTTL(key string, value []byte, ttl ...TTL) error {
	return tx.buffer(key, PutKeepingTTLOp(key, value, ttl...))
}

// PutKeepingTTLOp is like [PutOp], but an existing value passes on its expiry time, and ttl applies only to a new key.
func PutKeepingTTLOp(key string, value []byte, ttl ...TTL) Op {
	op := PutOp(key, value, ttl...)
	op.operation.Kind = &pb.Operation_PutKeepingTtl{PutKeepingTtl: op.operation.GetPut()}
	return op
}

// additionOf uses the kind that every release knows, unless the addition has a bound.
func additionOf(key []byte, add *pb.AddOperation) *pb.Operation {
	if add.Min == nil && add.Max == nil {
		return &pb.Operation{Key: key, Kind: &pb.Operation_Incr{Incr: &pb.IncrOperation{By: add.By, TtlMs: add.TtlMs}}}
	}
	return &pb.Operation{Key: key, Kind: &pb.Operation_Add{Add: add}}
}

// additionIn returns nil unless the write is an addition.
func additionIn(write *pb.Operation) *pb.AddOperation {
	if incr := write.GetIncr(); incr != nil {
		return &pb.AddOperation{By: incr.By}
	}
	return write.GetAdd()
}

// putIn returns nil unless the write is a put.
func putIn(write *pb.Operation) *pb.PutOperation {
	if put := write.GetPutKeepingTtl(); put != nil {
		return put
	}
	return write.GetPut()
}

// combine returns the one write that has the effect of earlier, which can be nil, and then of next.
func combine(earlier, next *pb.Operation) (*pb.Operation, error) {
	key, before, added, kept := string(next.Key), additionIn(earlier), additionIn(next), next.GetPutKeepingTtl()
	switch {
	case before != nil && added != nil:
		by, err := checkedSum(key, before.By, added.By)
		low, high := tighter(before.Min, added.By, added.Min, true), tighter(before.Max, added.By, added.Max, false)
		return additionOf(next.Key, &pb.AddOperation{By: by, Min: low, Max: high}), err
	case earlier == nil || before != nil || added == nil && kept == nil:
		return next, nil
	}
	value := kept.GetValue()
	if added != nil {
		old, _ := overlay(earlier, nil)
		var err error
		if value, err = sumOf(key, old, added); err != nil {
			return nil, err
		}
	}
	if put := putIn(earlier); put != nil {
		put.Value = value
		return earlier, nil
	}
	put := &pb.PutOperation{Value: value, TtlMs: kept.GetTtlMs()}
	return &pb.Operation{Key: next.Key, Kind: &pb.Operation_Put{Put: put}}, nil
}

// tighter moves the bound of an earlier addition by the amount of the next one, and returns the tighter of both bounds.
func tighter(earlier *int64, by int64, next *int64, isMin bool) *int64 {
	if earlier == nil {
		return next
	}
	moved := *earlier + by
	if by > 0 && moved < *earlier {
		moved = math.MaxInt64
	} else if by < 0 && moved > *earlier {
		moved = math.MinInt64
	}
	if next != nil && (*next > moved) == isMin {
		return next
	}
	return &moved
}

// overlay applies a transaction's write, which can be nil, to the key's row in the snapshot.
func overlay(write *pb.Operation, stored *Row) (*Row, error) {
	key := string(write.GetKey())
	if added := additionIn(write); added != nil {
		sum, err := sumOf(key, stored, added)
		return &Row{Key: key, Value: sum}, err
	}
	if put := putIn(write); put != nil {
		return &Row{Key: key, Value: bytes.Clone(put.Value)}, nil
	}
	if write != nil {
		return nil, nil
	}
	return stored, nil
}

func sumOf(key string, row *Row, added *pb.AddOperation) (_ []byte, err error) {
	var number int64
	if row != nil {
		if number, err = strconv.ParseInt(string(row.Value), 10, 64); err != nil {
			return nil, additionError("not_a_number", "the value is not a number", key)
		}
	}
	sum, err := checkedSum(key, number, added.By)
	if err == nil && (added.Min != nil && sum < *added.Min || added.Max != nil && sum > *added.Max) {
		return nil, additionError("bound_exceeded", "the sum would be outside its bounds", key)
	}
	return strconv.AppendInt(nil, sum, 10), err
}

func checkedSum(key string, a, b int64) (int64, error) {
	if (a+b > a) != (b > 0) {
		return 0, additionError("overflow", "the sum does not fit in 64 bits", key)
	}
	return a + b, nil
}

func additionError(code, message, key string) *Error {
	return &Error{Code: code, Message: message, Key: key, kind: ErrInvalid}
}
