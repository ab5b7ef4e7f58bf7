// Batches: a sequence of writes, sent as concurrent groups of bounded size.
//
// A group is a transaction if possible, because a transaction has a write ID and so survives a lost response.
// Transactions cannot write memory keys or keys with writes=available. Once a group has needed the RPC Batch, which
// takes every kind of key but has no ID, the later groups use it too.

package nodenomad

import (
	"context"
	"errors"
	"iter"
	"slices"
	"sync/atomic"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

// A group holds at most this many bytes of keys and values, unless it has only one operation.
const groupMaxBytes = 1 << 20

// A node accepts no more operations in the RPC Batch.
const batchRequestMax = 4096

// BatchOption configures [Client.Batch].
type BatchOption func(*batch)

// GroupSize sets the maximum number of operations in one group. The default is 256.
func GroupSize(operations int) BatchOption { return func(b *batch) { b.groupSize = operations } }

// Concurrency sets the maximum number of groups in flight. The default is 4.
func Concurrency(groups int) BatchOption { return func(b *batch) { b.concurrency = groups } }

// OnAccepted sets a function that the batch calls for each key whose write is accepted, but not committed yet; see
// [AcceptedError]. It runs in the goroutine that called [Client.Batch].
func OnAccepted(report func(key string, copies int)) BatchOption {
	return func(b *batch) { b.onAccepted = report }
}

// Batch applies puts and deletes to keys of any kind, and returns when all are committed or accepted. It sends them in
// groups, and pauses the sequence while the cluster is busy, so the sequence can be larger than memory. For a slice, pass
// [slices.Values]. The client's timeout applies to each group.
//
// Operations on the same key take effect in order. Of those that share a group, only the last is sent.
//
// A batch is not atomic. It stops at the first failure, and the error matches [ErrIncompleteBatch] if any operation may
// have been applied. Repeating the whole batch is safe unless another client writes the same keys.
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
		failure.incomplete = true
		failure.Message, failure.Because = "the batch is incomplete", append([]string{failure.Message}, failure.Because...)
		return failure
	}
	return b.err
}

// batch is used only by the goroutine that called Batch, except for client and needsBatchRPC.
type batch struct {
	client      *Client
	groupSize   int
	concurrency int
	onAccepted  func(key string, copies int)

	needsBatchRPC atomic.Bool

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
	// changed reports that an operation was applied, or may have been, even if err says otherwise.
	changed bool
	// accepted maps the keys of accepted writes to their numbers of copies.
	accepted map[string]int
	err      error
}

func newGroup() *group { return &group{positions: map[string]int{}, accepted: map[string]int{}} }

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
		g.err = b.write(ctx, g)
		b.finished <- g
	}()
}

func (b *batch) write(ctx context.Context, g *group) error {
	ctx, cancel := b.client.withDeadline(ctx)
	defer cancel()
	if !b.needsBatchRPC.Load() {
		_, err := b.client.commit(ctx, &pb.TxnRequest{Then: g.operations})
		// Not every refusal of a class has a reason. If the operations themselves are invalid, Batch refuses them too.
		if refusal, _ := err.(*Error); !errors.Is(err, ErrInvalid) || refusal.Code != "invalid" || refusal.Schema != "" {
			return err
		}
	}
	for operations := range slices.Chunk(g.operations, batchRequestMax) {
		if err := g.writeEach(ctx, b.client, operations); err != nil {
			return err
		}
	}
	b.needsBatchRPC.Store(true)
	return nil
}

// writeEach calls the RPC Batch. After a temporary failure, it sends the operations again that were not written.
func (g *group) writeEach(ctx context.Context, c *Client, operations []*pb.Operation) error {
	for round := 1; ; round++ {
		response, err := writeOnce(ctx, c, "Batch", 0, services.Batch, &pb.BatchRequest{Operations: operations})
		if err != nil {
			return err
		}
		if len(response.Results) != len(operations) {
			return &Error{Message: "the node did not report a result for each operation", OutcomeUnknown: true}
		}
		var unwritten []*pb.Operation
		inDoubt := false
		for i, result := range response.Results {
			switch result.State {
			case pb.BatchState_BATCH_STATE_COMMITTED:
			case pb.BatchState_BATCH_STATE_ACCEPTED:
				g.accepted[string(operations[i].Key)] = int(result.AcceptedCopies)
			case pb.BatchState_BATCH_STATE_NOT_WRITTEN:
				unwritten = append(unwritten, operations[i])
			default:
				inDoubt = true
			}
		}
		g.changed = g.changed || len(unwritten) < len(operations)
		if len(unwritten) == 0 && !inDoubt {
			return nil
		}
		failure := errorFrom(response.Error, "")
		if failure.kind = batchKinds[failure.Code]; inDoubt || !failure.retryable {
			return failure
		}
		if !c.sleep(ctx, max(backoffDelay(round), failure.retryAfter)) {
			return c.interrupted(ctx, failure)
		}
		operations = unwritten
	}
}

// batchKinds classifies the error inside a response, which has no gRPC status.
var batchKinds = map[string]error{
	"cluster_version": ErrInvalid,
	"conflict":        ErrConflict,
	"disk_full":       ErrExhausted,
	"forbidden":       ErrForbidden,
	"invalid":         ErrInvalid,
	"overloaded":      ErrUnavailable,
	"rate_limited":    ErrExhausted,
	"too_large":       ErrExhausted,
	"unavailable":     ErrUnavailable,
}

// collect waits for one group to finish.
func (b *batch) collect() {
	g := <-b.finished
	b.inFlight = slices.DeleteFunc(b.inFlight, func(other *group) bool { return other == g })
	b.changed = b.changed || g.changed || g.err == nil || errors.Is(g.err, ErrUnknownOutcome)
	if b.onAccepted != nil {
		for key, copies := range g.accepted {
			b.onAccepted(key, copies)
		}
	}
	if b.err == nil {
		b.err = g.err
	}
}
