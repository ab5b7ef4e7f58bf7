// Locks and elections. The queue and its rules are on the server; coordination.proto specifies the client's part.

package nodenomad

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"iter"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

// A contender that gives up waits this long to leave the queue, and then continues in the background.
const leaveTimeout = 2 * time.Second

// LockOption configures [Client.Lock] and [Client.Campaign]. It is [NoWait] or a [TTL], which says how long the lock
// outlives its process. The default is 15 s, and the minimum 1 s. A TTL below 5 s can run out during a failover.
type LockOption interface{ applyToLock(*lockSettings) }

type lockSettings struct {
	ttl    TTL
	noWait bool
}

func (t TTL) applyToLock(s *lockSettings) { s.ttl = t }

// NoWait fails with [ErrTaken] instead of joining the queue.
func NoWait() LockOption { return noWaitOption{} }

type noWaitOption struct{}

func (noWaitOption) applyToLock(s *lockSettings) { s.noWait = true }

// Lock is one acquisition of a lock, which the client renews until it is released or lost. It is safe for concurrent use.
//
// A process that is frozen can resume and write before it notices a loss. Guard its writes with [Lock.Fence] or
// [Tx.Require], and those to other systems with [Lock.Token].
type Lock struct {
	lease
	name   []byte
	holder string
	grant  *pb.LockResponse
}

// Lock waits for a lock, in a first-come, first-served queue that it shares with `nomad lock`. The context limits only
// the wait, and the client leaves the queue when it ends. Without a deadline, the call waits for as long as the cluster
// responds. Locks are not reentrant.
func (c *Client) Lock(ctx context.Context, name string, options ...LockOption) (*Lock, error) {
	return c.lock(ctx, "Lock", name, nil, options)
}

// Campaign is like [Client.Lock], but publishes a value of at most 16 KiB, such as an address, once it holds the lock.
// The holder is the leader of the election, and resigns with [Lock.Unlock].
func (c *Client) Campaign(ctx context.Context, name string, value []byte, options ...LockOption) (*Lock, error) {
	return c.lock(ctx, "Campaign", name, bytes.Clone(value), options)
}

func (c *Client) lock(ctx context.Context, operation, name string, value []byte, options []LockOption) (_ *Lock, err error) {
	s := lockSettings{ttl: TTL(leaseTTLDefault)}
	for _, option := range options {
		option.applyToLock(&s)
	}
	l := &Lock{name: []byte(name), holder: newHolderID()}
	if l.lease, err = c.newLease(ctx, s.ttl); err != nil {
		return nil, err
	}
	ctx, end := c.settings.hooks.call(ctx, operation)
	defer func() { end(err) }()

	// The request in progress is not canceled, because a release could overtake it and leave its entry in the queue.
	var sent time.Time
	var failure error
	finished := make(chan struct{})
	go func() {
		defer close(finished)
		sent, failure = l.acquire(ctx, value, s.noWait)
	}()
	select {
	case <-finished:
		err = failure
	case <-ctx.Done():
		err = c.interrupted(ctx, nil)
	}
	if err == nil {
		go l.keepAlive(sent, "RenewLock", func(a *attempts, timeout time.Duration) (bool, error) {
			return l.renew(l.ctx, a, timeout, nil)
		})
		return l, nil
	}
	if err != ErrTaken {
		l.giveUp(finished)
	}
	return nil, err
}

// newHolderID describes the process to other contenders, and is unique to one acquisition.
func newHolderID() string {
	host, _ := os.Hostname()
	host = strings.Map(func(r rune) rune {
		if r < ' ' || r > '~' {
			return '?'
		}
		return r
	}, host)
	return fmt.Sprintf("%.64s pid %d %s", host, os.Getpid(), rand.Text())
}

// acquire repeats AcquireLock until the lock is held, and returns when the last request was sent.
func (l *Lock) acquire(ctx context.Context, value []byte, noWait bool) (time.Time, error) {
	c := l.client
	// The node waits for at most half of a request's deadline.
	wait := min(l.ttl/3, c.settings.attemptTimeout, attemptTimeoutMax/2, max(c.settings.timeout/2, time.Millisecond))
	request := &pb.AcquireLockRequest{Name: l.name, Holder: l.holder, TtlMs: l.ttlMs, Value: value}
	if !noWait {
		request.WaitMs = uint64(max(wait.Milliseconds(), 1))
	}
	for {
		a := &attempts{client: c, method: "AcquireLock", detached: true}
		response, err := repeat(ctx, a, 2*wait, services.AcquireLock, request)
		switch {
		case err != nil:
			return time.Time{}, err
		case response.Held && time.Since(a.began) <= l.ttl/2:
			l.grant = response
			return a.began, nil
		case !response.Held && noWait:
			return time.Time{}, ErrTaken
		}
	}
}

// giveUp leaves the queue at once, and again after a request that is still in progress. If that fails, the entry expires.
func (l *Lock) giveUp(finished <-chan struct{}) {
	left := make(chan struct{})
	go func() {
		select {
		case <-finished:
		default:
			defer func() {
				<-finished
				_ = l.release(l.ctx)
			}()
		}
		_ = l.release(l.ctx)
		close(left)
	}()
	select {
	case <-left:
	case <-time.After(leaveTimeout):
	}
}

func (l *Lock) renew(ctx context.Context, a *attempts, timeout time.Duration, value []byte) (bool, error) {
	request := &pb.RenewLockRequest{Name: l.name, Holder: l.holder, TtlMs: l.ttlMs, Value: value}
	response, err := repeat(ctx, a, timeout, services.RenewLock, request)
	return response.GetHeld(), err
}

func (l *Lock) release(ctx context.Context) error {
	a := &attempts{client: l.client, method: "ReleaseLock", isWrite: true}
	request := &pb.ReleaseLockRequest{Name: l.name, Holder: l.holder}
	_, err := repeat(ctx, a, l.client.settings.attemptTimeout, services.ReleaseLock, request)
	return err
}

// Unlock ends the lock's context, and passes the lock to the next waiter. Call it after a loss too, once the work has
// stopped. It is safe to repeat, and if it fails, the lock expires. So that it can be deferred, it ignores the
// cancellation of ctx, and a deadline that has already passed.
func (l *Lock) Unlock(ctx context.Context) (err error) {
	ctx, end := l.client.settings.hooks.call(ctx, "Unlock")
	defer func() { end(err) }()
	l.end(nil)
	ctx, cancel := cleanupContext(ctx)
	defer cancel()
	return l.release(ctx)
}

// Proclaim publishes another value without a new election. It fails with [ErrLeaseLost] unless the lock is held.
func (l *Lock) Proclaim(ctx context.Context, value []byte) (err error) {
	c := l.client
	ctx, end := c.settings.hooks.call(ctx, "Proclaim")
	defer func() { end(err) }()
	if l.ctx.Err() != nil {
		return ErrLeaseLost
	}
	a := &attempts{client: c, method: "RenewLock", isWrite: true}
	held, err := l.renew(ctx, a, c.settings.attemptTimeout, present(value))
	if err == nil && !held {
		l.end(ErrLeaseLost)
		return ErrLeaseLost
	}
	return err
}

// ID returns the ID under which observers see this holder.
func (l *Lock) ID() string { return l.holder }

// Token returns the fencing token, which is higher than that of every earlier acquisition. Another system can use it to
// reject the writes of earlier holders.
func (l *Lock) Token() uint64 { return l.grant.Token }

// Fence returns a new map for [Txn.If], with a condition that holds only while this acquisition lasts.
func (l *Lock) Fence() map[string]Condition {
	return map[string]Condition{string(l.grant.FenceKey): IfValue(l.grant.FenceValue)}
}

// Require makes the transaction fail with [ErrLeaseLost] unless the lock is still held when it commits. It reads the key
// /locks/NAME, which [ReadsWithin] must then include.
func (tx *Tx) Require(ctx context.Context, lock *Lock) error {
	row, err := tx.Get(ctx, string(lock.grant.FenceKey))
	if errors.Is(err, ErrNotFound) || err == nil && !bytes.Equal(row.Value, lock.grant.FenceValue) {
		return tx.fail(ErrLeaseLost)
	}
	return err
}

// Holder is the holder of a lock, or the leader of an election.
type Holder struct {
	ID string
	// Token is the fencing token.
	Token uint64
	// Value is what the holder has published.
	Value []byte
}

func holderFrom(state *pb.LockResponse) *Holder {
	if !state.GetHeld() {
		return nil
	}
	return &Holder{state.Holder, state.Token, bytes.Clone(state.Value)}
}

// LockHolder returns the current holder of a lock, or nil if the lock is free.
func (c *Client) LockHolder(ctx context.Context, name string) (_ *Holder, err error) {
	ctx, end := c.settings.hooks.call(ctx, "LockHolder")
	defer func() { end(err) }()
	state, err := read(ctx, c, "GetLock", services.GetLock, &pb.GetLockRequest{Name: []byte(name)})
	return holderFrom(state), err
}

// ObserveLock yields the holder of a lock, or nil while it is free: at once, and whenever the holder or its value has
// changed. It can skip a state that lasted only briefly. It resumes and ends like [Client.Watch].
func (c *Client) ObserveLock(ctx context.Context, name string) iter.Seq2[*Holder, error] {
	return func(yield func(*Holder, error) bool) {
		ctx, end := c.settings.hooks.call(ctx, "ObserveLock")
		var err error
		defer func() { end(err) }()
		var last *pb.LockResponse
		var changes uint64
		err = stream[pb.LockResponse]{
			method:    "ObserveLock",
			position:  func() uint64 { return changes },
			heartbeat: progressInterval,
			endless:   true,
			open: func(ctx context.Context, kv services) (grpc.ServerStreamingClient[pb.LockResponse], error) {
				return kv.ObserveLock(ctx, &pb.GetLockRequest{Name: []byte(name)})
			},
			handle: func(state *pb.LockResponse) bool {
				if last != nil && proto.Equal(state, last) {
					return true
				}
				last = state
				changes++
				return yield(holderFrom(state), nil)
			},
		}.run(ctx, c)
		if err != nil {
			yield(nil, err)
		}
	}
}
