// Conditional transactions, which take one request.

package nodenomad

import (
	"bytes"
	"context"
	"maps"
	"slices"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

// Op is an operation of a [Txn] or a batch. Create it with a function such as [GetOp], [PutOp], [DeleteOp] or
// [IncrOp].
type Op struct {
	operation *pb.Operation
	err       error
}

// GetOp reads a key.
func GetOp(key string) Op {
	return Op{operation: &pb.Operation{Key: []byte(key), Kind: &pb.Operation_Get{Get: &pb.GetOperation{}}}}
}

// PutOp writes a key, with at most one time to live. It copies the value.
func PutOp(key string, value []byte, ttl ...TTL) Op {
	put := &pb.PutOperation{Value: bytes.Clone(value)}
	op := Op{operation: &pb.Operation{Key: []byte(key), Kind: &pb.Operation_Put{Put: put}}}
	if len(ttl) > 1 {
		op.err = invalid("a put can have only one time to live")
	} else if len(ttl) == 1 {
		put.TtlMs, op.err = ttl[0].milliseconds()
	}
	return op
}

// DeleteOp deletes a key.
func DeleteOp(key string) Op {
	return Op{operation: &pb.Operation{Key: []byte(key), Kind: &pb.Operation_Delete{Delete: &pb.DeleteOperation{}}}}
}

// IncrOp adds to the decimal integer that a key holds.
func IncrOp(key string, by int64) Op { return IncrWithTTLOp(key, by, 0) }

// IncrWithTTLOp is like [IncrOp]. The TTL applies if the operation creates the key.
func IncrWithTTLOp(key string, by int64, ttl TTL) Op {
	ms, err := ttl.milliseconds()
	incr := &pb.IncrOperation{By: by, TtlMs: ms}
	return Op{&pb.Operation{Key: []byte(key), Kind: &pb.Operation_Incr{Incr: incr}}, err}
}

func (o Op) check() error {
	if o.operation == nil {
		return invalid("the operation is empty")
	}
	return o.err
}

func operationsOf(ops []Op) ([]*pb.Operation, error) {
	operations := make([]*pb.Operation, len(ops))
	for i, op := range ops {
		if err := op.check(); err != nil {
			return nil, err
		}
		operations[i] = op.operation
	}
	return operations, nil
}

// Txn is a conditional transaction over any keys. A key can appear only once in each branch.
type Txn struct {
	// If maps keys to their conditions.
	If map[string]Condition
	// Then is executed if all conditions hold.
	Then []Op
	// Else is executed if a condition does not hold.
	Else []Op
}

// TxnResult is the result of a committed [Txn].
type TxnResult struct {
	// Held reports whether the conditions held, so that Then was executed.
	Held      bool
	Timestamp Timestamp
	// Results has one entry for each operation of the executed branch, unless ResultsMissing is set.
	Results []OpResult
	// ResultsMissing reports that the response was lost, and that a retry could confirm only the commit.
	ResultsMissing bool
}

// OpResult is the result of an [Op].
type OpResult struct {
	// Row is the result of a get. It is nil if the key does not exist.
	Row *Row
	// Existed is the result of a delete.
	Existed bool
	// Sum is the result of an increment.
	Sum int64
}

// Txn atomically tests the conditions and executes one branch. It retries conflicts until the deadline. To compute
// writes from the values that you read, use [Client.Transact].
func (c *Client) Txn(ctx context.Context, txn Txn) (_ TxnResult, err error) {
	ctx, end := c.settings.hooks.call(ctx, "Txn")
	defer func() { end(err) }()
	request := &pb.TxnRequest{}
	for _, key := range slices.Sorted(maps.Keys(txn.If)) {
		condition := &pb.TxnCondition{Key: []byte(key)}
		if err := txn.If[key].storeIn(&condition.Condition); err != nil {
			return TxnResult{}, err
		}
		request.Conditions = append(request.Conditions, condition)
	}
	if request.Then, err = operationsOf(txn.Then); err != nil {
		return TxnResult{}, err
	}
	if request.Otherwise, err = operationsOf(txn.Else); err != nil {
		return TxnResult{}, err
	}
	response, err := c.commit(ctx, request)
	if err != nil {
		return TxnResult{}, err
	}
	result := TxnResult{Held: response.Done, Timestamp: Timestamp(response.Ts), ResultsMissing: response.ResultsMissing}
	for _, r := range response.Results {
		result.Results = append(result.Results, OpResult{rowFrom(r.Row), r.Existed, r.Value})
	}
	return result, nil
}

func (c *Client) commit(ctx context.Context, request *pb.TxnRequest) (*pb.TxnResponse, error) {
	return write[*pb.TxnRequest, *pb.TxnResponse]{
		method: "Txn", call: services.Txn, request: request, id: &request.Id, optimistic: request.At != 0,
	}.run(ctx, c)
}
