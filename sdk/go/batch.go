// Batches: a sequence of writes, sent as concurrent transactions of bounded size.

package nodenomad

import (
	"context"
	"errors"
	"iter"
	"slices"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

// A group holds at most this many bytes of keys and values, unless it has only one operation.
const groupMaxBytes = 1 << 20

// BatchOption configures [Client.Batch].
type BatchOption func(*batch)

// GroupSize sets the maximum number of operations in one group. The default is 256.
func GroupSize(operations int) BatchOption { return func(b *batch) { b.groupSize = operations } }

// Concurrency sets the maximum number of groups in flight. The default is 4.
func Concurrency(groups int) BatchOption { return func(b *batch) { b.concurrency = groups } }

// Batch applies a sequence of puts and deletes, and returns when all are acknowledged. It sends them in groups, and
// pauses the sequence while the cluster is busy, so the sequence can be larger than memory. For a slice, pass
// [slices.Values]. The client's timeout applies to each group.
//
// Operations on the same key take effect in order. Of those that share a group, only the last is sent.
//
// A batch is not atomic. It stops at the first failure, and the error matches [ErrUnknownOutcome] if any group may have
// been applied. Repeating the whole batch is safe unless another client writes the same keys.
func (c *Client) Batch(ctx context.Context, ops iter.Seq[Op], options ...BatchOption) (err error) {
	ctx, end := c.settings.hooks.call(ctx, "Batch")
	defer func() { end(err) }()
	b := &batch{client: c, groupSize: 256, concurrency: 4, open: newGroup()}
	for _, option := range options {
		option(b)
	}
	if b.groupSize <= 0 || b.concurrency <= 0 {
		return invalid("the group size and the concurrency must be positive")
	}
	b.finished = make(chan *group, b.concurrency)
	for op := range ops {
		if b.add(ctx, op); b.err != nil {
			break
		}
	}
	b.send(ctx)
	for len(b.inFlight) > 0 {
		b.collect()
	}
	if failure, ok := errors.AsType[*Error](b.err); ok && b.changed {
		failure = failure.withOutcome(true)
		failure.Message, failure.Because = "the batch is incomplete", append([]string{failure.Message}, failure.Because...)
		return failure
	}
	return b.err
}

// batch is used only by the goroutine that called Batch.
type batch struct {
	client      *Client
	groupSize   int
	concurrency int

	open     *group
	inFlight []*group
	finished chan *group
	// changed reports that a group was applied, or may have been.
	changed bool
	err     error
}

type group struct {
	operations []*pb.Operation
	// positions maps each key to its index in operations.
	positions map[string]int
	bytes     int
	err       error
}

func newGroup() *group { return &group{positions: map[string]int{}} }

func (g *group) sharesKeyWith(other *group) bool {
	for key := range g.positions {
		if _, ok := other.positions[key]; ok {
			return true
		}
	}
	return false
}

func (b *batch) add(ctx context.Context, op Op) {
	if b.err = op.check(); b.err != nil {
		return
	}
	operation := op.operation
	if operation.GetPut() == nil && operation.GetDelete() == nil {
		b.err = invalid("a batch can contain only puts and deletes")
		return
	}
	size := len(operation.Key) + len(operation.GetPut().GetValue())
	if b.open.bytes+size > groupMaxBytes {
		b.send(ctx)
	}
	g := b.open
	g.bytes += size
	if i, ok := g.positions[string(operation.Key)]; ok {
		g.operations[i] = operation
		return
	}
	g.positions[string(operation.Key)] = len(g.operations)
	if g.operations = append(g.operations, operation); len(g.operations) == b.groupSize {
		b.send(ctx)
	}
}

// send starts the open group, once a slot is free and all earlier writes of its keys are acknowledged.
func (b *batch) send(ctx context.Context) {
	g := b.open
	if len(g.operations) == 0 {
		return
	}
	for len(b.finished) > 0 || len(b.inFlight) == b.concurrency || slices.ContainsFunc(b.inFlight, g.sharesKeyWith) {
		b.collect()
	}
	// A group whose outcome is unknown could still be applied, and would then overwrite a later one.
	if b.err != nil {
		return
	}
	b.open, b.inFlight = newGroup(), append(b.inFlight, g)
	go func() {
		_, g.err = b.client.commit(ctx, &pb.TxnRequest{Then: g.operations})
		b.finished <- g
	}()
}

// collect waits for one group to finish.
func (b *batch) collect() {
	g := <-b.finished
	b.inFlight = slices.DeleteFunc(b.inFlight, func(other *group) bool { return other == g })
	b.changed = b.changed || g.err == nil || errors.Is(g.err, ErrUnknownOutcome)
	if b.err == nil {
		b.err = g.err
	}
}
