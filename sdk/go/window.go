// Write IDs, by which the cluster deduplicates retries. WriteId in kv.proto specifies the protocol.

package nodenomad

import (
	"crypto/rand"
	"encoding/binary"
	"sync"
	"time"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

const (
	// A sequence number must be less than windowSize above the lowest one that is still awaited.
	windowSize = 4096
	// A write needs a timestamp that the client received at most this long ago.
	seenMaxAge = 30 * time.Second
)

// session issues write IDs. When one slow write has filled the window, the session continues under a new client
// number, so that a shard without a quorum cannot block writes to other shards.
type session struct {
	mu     sync.Mutex
	window *window
	seen   Timestamp
	seenAt time.Time
}

// window holds the sequence numbers of one client number. Those from lowest up to next are awaited, unless finished.
type window struct {
	client   uint64
	lowest   uint64
	next     uint64
	finished [windowSize]bool
}

// ticket is a write's claim on a sequence number.
type ticket struct {
	window        *window
	sequence      uint64
	lowestAwaited uint64
	firstSeen     Timestamp
}

func newWindow() *window {
	w := &window{lowest: 1, next: 1}
	for w.client == 0 {
		var random [8]byte
		rand.Read(random[:])
		w.client = binary.LittleEndian.Uint64(random[:])
	}
	return w
}

// observe records a node's current timestamp. The timestamp of a stored row does not qualify, because it can be old.
func (s *session) observe(ts Timestamp) {
	if ts == 0 {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.seen, s.seenAt = max(s.seen, ts), time.Now()
}

func (s *session) seenRecently() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return time.Since(s.seenAt) < seenMaxAge
}

// begin issues a ticket, which the caller must pass to finish exactly once.
func (s *session) begin() ticket {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.window == nil || s.window.next-s.window.lowest >= windowSize {
		s.window = newWindow()
	}
	w := s.window
	w.next++
	return ticket{window: w, sequence: w.next - 1, lowestAwaited: w.lowest, firstSeen: s.seen}
}

func (s *session) finish(t ticket) {
	s.mu.Lock()
	defer s.mu.Unlock()
	w := t.window
	w.finished[t.sequence%windowSize] = true
	for w.finished[w.lowest%windowSize] {
		w.finished[w.lowest%windowSize] = false
		w.lowest++
	}
}

func (t ticket) id(inDoubt bool) *pb.WriteId {
	return &pb.WriteId{
		Client:        t.window.client,
		Sequence:      t.sequence,
		LowestAwaited: t.lowestAwaited,
		FirstSeen:     uint64(t.firstSeen),
		Retry:         inDoubt,
	}
}
