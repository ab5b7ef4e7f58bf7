// Turns: after a conflict, the next run of a transaction waits until it has the keys to itself.
//
// A conflict carries a ticket. The run's first snapshot request redeems it, and its commit ends the turn. See
// SnapshotRequest in kv.proto.

package nodenomad

import (
	"context"
	"errors"
	"math/rand/v2"
	"reflect"
	"sync"
	"time"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

const (
	// A commit with less time than this would probably time out, and turn a conflict into an unknown outcome.
	commitMinTime = 100 * time.Millisecond
	// A turn ends by itself, so its release is not worth a long wait.
	releaseTimeout = 500 * time.Millisecond
)

var processID = rand.Uint64() | 1

// turn has the conflicts and the current turn of one transaction.
type turn struct {
	client *Client
	// body is the address of the closure's code.
	body uintptr

	mu       sync.Mutex
	conflict *Error
	// mustAsk is set until the run's turn has come or is declined.
	mustAsk bool
	ticket  []byte
	at      uint64
}

func (c *Client) newTurn(body any) *turn {
	t := &turn{client: c, body: reflect.ValueOf(body).Pointer()}
	// A closure that has never conflicted may only read, so it must not wait.
	_, t.mustAsk = c.conflictedBodies.Load(t.body)
	return t
}

// snapshot sends a snapshot request. The first one of a run waits for the turn.
func (t *turn) snapshot(ctx context.Context, request *pb.SnapshotRequest) (*pb.SnapshotResponse, error) {
	t.mu.Lock()
	mustAsk, ticket := t.mustAsk, t.ticket
	t.mu.Unlock()
	if !mustAsk {
		return t.client.snapshot(ctx, request)
	}
	ctx, cancel := t.client.withDeadline(ctx)
	defer cancel()
	for request.Client = processID; ; {
		request.Ticket = ticket
		response, err := t.client.snapshot(ctx, request)
		if err != nil {
			return nil, err
		}
		ticket = response.Ticket
		t.mu.Lock()
		t.mustAsk, t.ticket, t.at = response.Queued, ticket, response.At
		if response.Queued && t.conflict == nil {
			t.conflict = &Error{Message: "other transactions came first", Code: "conflict", kind: ErrConflict}
			if len(request.Reading) > 0 {
				t.conflict.Key = string(request.Reading[0].Start)
			}
		}
		t.mu.Unlock()
		if !response.Queued {
			return response, nil
		}
	}
}

// commit commits a run, and prepares the next turn after a conflict.
func (t *turn) commit(ctx context.Context, request *pb.TxnRequest) (*pb.TxnResponse, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if deadline, ok := ctx.Deadline(); ok && t.conflict != nil && time.Until(deadline) < commitMinTime {
		return nil, &Error{Message: "too little time is left for the commit", cause: context.DeadlineExceeded}
	}
	request.Ticket = t.takeHeldTicket()
	response, err := t.client.commit(ctx, request)
	if failure, ok := errors.AsType[*Error](err); ok && errors.Is(err, ErrConflict) {
		t.conflict, t.ticket, t.mustAsk = failure, failure.ticket, len(failure.ticket) > 0
		if t.mustAsk {
			t.client.conflictedBodies.Store(t.body, nil)
		}
	}
	return response, err
}

// pause waits before the next run, unless that run will wait for its turn. It returns false if the call has ended.
func (t *turn) pause(ctx context.Context, run int) bool {
	t.mu.Lock()
	willQueue := t.mustAsk && len(t.ticket) > 0
	t.mu.Unlock()
	if willQueue {
		return ctx.Err() == nil
	}
	return t.client.sleep(ctx, backoffDelay(run))
}

// end releases a turn that no commit has ended. It returns err, or the conflict that has made the transaction too late.
func (t *turn) end(ctx context.Context, err error) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if ticket := t.takeHeldTicket(); len(ticket) > 0 {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), releaseTimeout)
		defer cancel()
		_, _ = read(ctx, t.client, "Txn", services.Txn, &pb.TxnRequest{At: t.at, Ticket: ticket})
	}
	failure, ok := errors.AsType[*Error](err)
	if !ok || t.conflict == nil || failure.OutcomeUnknown || !errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	conflict := *t.conflict
	conflict.cause = context.DeadlineExceeded
	return &conflict
}

func (t *turn) takeHeldTicket() (ticket []byte) {
	if !t.mustAsk {
		ticket, t.ticket = t.ticket, nil
	}
	return ticket
}
