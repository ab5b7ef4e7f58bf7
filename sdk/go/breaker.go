// The circuit breaker of one gateway.

package nodenomad

import (
	"sync"
	"time"
)

// breaker opens after consecutive transport failures, and closes at the gateway's next response. An error from a node
// is a response, so a shard without a quorum never opens a breaker.
type breaker struct {
	threshold int
	cooldown  time.Duration
	// changed runs with the lock held, so that it sees the transitions in order.
	changed func(open bool)

	mu       sync.Mutex
	failures int
	failedAt time.Time
	probing  bool
}

type health int

const (
	healthy health = iota
	// A suspect gateway has failed fewer times than the threshold, or is being probed after a timeout.
	suspect
	broken
)

func (b *breaker) health() health {
	b.mu.Lock()
	defer b.mu.Unlock()
	switch {
	case b.failures >= b.threshold:
		return broken
	case b.failures > 0 || b.probing:
		return suspect
	}
	return healthy
}

func (b *breaker) recordResponse() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.failures >= b.threshold {
		b.changed(false)
	}
	b.failures = 0
}

func (b *breaker) recordFailure() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.failures++
	b.failedAt = time.Now()
	if b.failures == b.threshold {
		b.changed(true)
	}
}

// probeDue reports whether the gateway has failed, and the cooldown has passed since.
func (b *breaker) probeDue() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.failures > 0 && time.Since(b.failedAt) >= b.cooldown
}

// beginProbe returns false if a probe is already running. Otherwise, the caller must call endProbe.
func (b *breaker) beginProbe() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	wasProbing := b.probing
	b.probing = true
	return !wasProbing
}

func (b *breaker) endProbe() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.probing = false
}
