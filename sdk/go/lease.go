// Leases, on which locks and registrations build. coordination.proto specifies the protocol.
//
// Invariant: a lease's context ends at most two thirds of the TTL after the last confirmed request was sent, and so
// before another process can take the lease. TestLeaseSignalsItsLossBeforeItExpires guards it.

package nodenomad

import (
	"context"
	"errors"
	"fmt"
	"time"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

const (
	leaseTTLDefault = 15 * time.Second
	leaseTTLMin     = time.Second
	// A shorter attempt would fail at a node that is merely busy.
	renewalTimeoutMin = 300 * time.Millisecond
)

type lease struct {
	client *Client
	ttl    time.Duration
	ttlMs  uint64
	ctx    context.Context
	end    context.CancelCauseFunc
}

// newLease takes the values of its context from ctx, but not the deadline.
func (c *Client) newLease(ctx context.Context, ttl TTL) (lease, error) {
	if time.Duration(ttl) < leaseTTLMin {
		return lease{}, invalid("the time to live of a lock or registration must be at least %v", leaseTTLMin)
	}
	ms, err := ttl.milliseconds()
	l := lease{client: c, ttl: time.Duration(ttl), ttlMs: ms}
	l.ctx, l.end = context.WithCancelCause(context.WithoutCancel(ctx))
	return l, err
}

// Context returns a context that ends when the lease is lost or released. After a loss, which is final, [context.Cause]
// matches [ErrLeaseLost]. If renewals fail, the context ends a third of the TTL before another process can take over.
func (l *lease) Context() context.Context { return l.ctx }

func (l *lease) lose(cause error) { l.end(fmt.Errorf("%w: %v", ErrLeaseLost, cause)) }

// keepAlive renews the lease until it ends. sent is when the request that has granted it was sent.
func (l *lease) keepAlive(sent time.Time, method string, renew func(*attempts, time.Duration) (held bool, _ error)) {
	c := l.client
	interval := l.ttl / 3
	timeout := min(max(interval/2, renewalTimeoutMin), c.settings.attemptTimeout)
	expiry := time.AfterFunc(time.Until(sent.Add(2*interval)), func() {
		l.lose(errors.New("no renewal has succeeded in time"))
	})
	defer expiry.Stop()
	for next := sent.Add(interval); c.sleep(l.ctx, time.Until(next)); {
		a := &attempts{client: c, method: method}
		switch held, err := renew(a, timeout); {
		case errors.Is(err, ErrForbidden) || errors.Is(err, ErrInvalid):
			l.lose(err)
		case err != nil:
			// For example, the context file may get a valid token in time.
			next = time.Now().Add(min(interval/10, backoffMax))
		case !held:
			l.lose(errors.New("it has expired, or another process has removed it"))
		default:
			expiry.Reset(time.Until(a.began.Add(2 * interval)))
			next = a.began.Add(interval)
		}
	}
	l.lose(ErrClosed)
}

// Registration is a key that the client renews, so that it disappears when its process dies. It is safe for concurrent
// use.
type Registration struct {
	lease
	key, value []byte
}

// Register creates a key and keeps it alive, with at most one TTL. The default is 15 s, and the minimum 1 s. The context
// applies only to this call.
//
// The value identifies the owner. Register fails with [ErrTaken] while the key has another value, and takes over a key
// with the same value. The registration is lost if the key is deleted or overwritten.
func (c *Client) Register(ctx context.Context, key string, value []byte, ttl ...TTL) (_ *Registration, err error) {
	r := &Registration{key: []byte(key), value: present(value)}
	if len(ttl) > 1 {
		return nil, invalid("a registration can have only one time to live")
	} else if len(ttl) == 0 {
		ttl = []TTL{TTL(leaseTTLDefault)}
	}
	if r.lease, err = c.newLease(ctx, ttl[0]); err != nil {
		return nil, err
	}
	ctx, end := c.settings.hooks.call(ctx, "Register")
	defer func() { end(err) }()
	// A response within half of the TTL leaves time for the first renewal.
	timeout := min(c.settings.attemptTimeout, r.ttl/2)
	a := &attempts{client: c, method: "Register", isWrite: true}
	response, err := repeat(ctx, a, timeout, services.Register, &pb.RegisterRequest{Key: r.key, Value: r.value, TtlMs: r.ttlMs})
	if err != nil {
		return nil, err
	}
	if !response.Registered {
		return nil, ErrTaken
	}
	go r.keepAlive(a.began, "Register", func(a *attempts, timeout time.Duration) (bool, error) {
		request := &pb.RegisterRequest{Key: r.key, Value: r.value, TtlMs: r.ttlMs, Renew: true}
		response, err := repeat(r.ctx, a, timeout, services.Register, request)
		return response.GetRegistered(), err
	})
	return r, nil
}

// Deregister stops the renewals, and deletes the key unless it has another value. It is safe to repeat. Like
// [Lock.Unlock], it works with a context that has ended.
func (r *Registration) Deregister(ctx context.Context) (err error) {
	c := r.client
	ctx, end := c.settings.hooks.call(ctx, "Deregister")
	defer func() { end(err) }()
	r.end(nil)
	a := &attempts{client: c, method: "Deregister", isWrite: true}
	request := &pb.DeregisterRequest{Key: r.key, Value: r.value}
	ctx, cancel := cleanupContext(ctx)
	defer cancel()
	_, err = repeat(ctx, a, c.settings.attemptTimeout, services.Deregister, request)
	return err
}

// cleanupContext keeps a deadline that lies ahead, and ignores cancellation. A deferred release usually runs because its
// context has ended, and the lease's own context ends with the release.
func cleanupContext(ctx context.Context) (context.Context, context.CancelFunc) {
	if deadline, ok := ctx.Deadline(); ok && time.Until(deadline) > 0 {
		return context.WithDeadline(context.WithoutCancel(ctx), deadline)
	}
	return context.WithoutCancel(ctx), func() {}
}
