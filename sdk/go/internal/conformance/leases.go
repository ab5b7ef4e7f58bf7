// The requests for locks and registrations.

package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	nodenomad "nodenomad.invalid/sdk/go"
)

func (c *client) lock(ctx context.Context, q request) (object, error) {
	var options []nodenomad.LockOption
	if q.TTLMs != 0 {
		options = append(options, q.ttl())
	}
	if q.WaitMs != nil && *q.WaitMs == 0 {
		options = append(options, nodenomad.NoWait())
	} else if q.WaitMs != nil {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, milliseconds(*q.WaitMs))
		defer cancel()
	}
	var lock *nodenomad.Lock
	var err error
	if q.Value == nil {
		lock, err = c.Lock(ctx, q.name(), options...)
	} else {
		lock, err = c.Campaign(ctx, q.name(), q.value(), options...)
	}
	if errors.Is(err, nodenomad.ErrTaken) || err != nil && ctx.Err() != nil {
		return object{"held": false}, nil
	} else if err != nil {
		return nil, err
	}
	c.runner.leases.Store(q.Lease, lock)
	return object{"held": true, "token": decimal(lock.Token())}, nil
}

func (c *client) register(ctx context.Context, q request) (object, error) {
	var ttl []nodenomad.TTL
	if q.TTLMs != 0 {
		ttl = append(ttl, q.ttl())
	}
	registration, err := c.Register(ctx, string(q.Key), q.value(), ttl...)
	if errors.Is(err, nodenomad.ErrTaken) {
		return object{"held": false}, nil
	} else if err != nil {
		return nil, err
	}
	c.runner.leases.Store(q.Lease, registration)
	return object{"held": true}, nil
}

func (r *runner) lockOf(name string) (*nodenomad.Lock, error) {
	lease, _ := r.leases.Load(name)
	if lock, ok := lease.(*nodenomad.Lock); ok {
		return lock, nil
	}
	return nil, fmt.Errorf("there is no lock %q", name)
}

func (r *runner) useLease(ctx context.Context, q request) (object, error) {
	lease, _ := r.leases.Load(q.Lease)
	if registration, ok := lease.(*nodenomad.Registration); ok && q.Op == "release" {
		return nil, registration.Deregister(ctx)
	} else if ok && q.Op == "lost" {
		return awaitLoss(registration.Context(), q.WaitMs), nil
	}
	switch lock, err := r.lockOf(q.Lease); {
	case err != nil:
		return nil, err
	case q.Op == "release":
		return nil, lock.Unlock(ctx)
	case q.Op == "lost":
		return awaitLoss(lock.Context(), q.WaitMs), nil
	default:
		return nil, lock.Proclaim(ctx, q.value())
	}
}

func awaitLoss(lease context.Context, waitMs *int) object {
	if waitMs != nil {
		select {
		case <-lease.Done():
		case <-time.After(milliseconds(*waitMs)):
		}
	}
	return object{"lost": errors.Is(context.Cause(lease), nodenomad.ErrLeaseLost)}
}

func encodeHolder(holder *nodenomad.Holder) object {
	if holder == nil {
		return object{"holder": nil}
	}
	return object{"holder": object{"id": holder.ID, "token": decimal(holder.Token), "value": latin1(holder.Value)}}
}
