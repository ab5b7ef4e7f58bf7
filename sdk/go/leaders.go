// A cache of leader hints, which lets a call go to a node that need not forward it.
//
// A hint only chooses among the discovered gateways, and only for a first attempt. Every node serves all keys, so a
// wrong hint costs one hop, and the response corrects it.

package nodenomad

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"sort"
	"sync"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

const leaderHintsMax = 4096

type leaders struct {
	mu sync.RWMutex
	// hints are sorted, and do not overlap.
	hints []*pb.LeaderHint
	// addresses maps the names of the discovered nodes to their gateways.
	addresses map[string]string
}

// routingKey returns the key whose leader executes a request, or nil.
func routingKey(request proto.Message) []byte {
	switch r := request.(type) {
	case *pb.GetRequest:
		if r.Consistency != pb.Consistency_CONSISTENCY_STALE {
			return r.Key
		}
	case *pb.SnapshotRequest:
		if len(r.Reading) > 0 {
			return r.Reading[0].Start
		}
	case *pb.CollectionReadRequest:
		if !r.Local {
			return r.Key
		}
	case *pb.GetManyRequest:
		if len(r.Keys) > 0 {
			return r.Keys[0]
		}
	case *pb.TxnRequest:
		if len(r.Then) > 0 {
			return r.Then[0].Key
		}
	case *pb.PutRequest, *pb.DeleteRequest, *pb.IncrRequest, *pb.ExpireRequest, *pb.CollectionUpdateRequest:
		return r.(interface{ GetKey() []byte }).GetKey()
	}
	return nil
}

func (l *leaders) setNodes(gateways []*pb.Gateway) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.addresses = map[string]string{}
	for _, g := range gateways {
		l.addresses[g.Node] = g.Address
	}
}

// address returns the gateway of the key's leader, or "".
func (l *leaders) address(key []byte) string {
	l.mu.RLock()
	defer l.mu.RUnlock()
	if i, found := l.find(key); found {
		return l.addresses[l.hints[i].Node]
	}
	return ""
}

// learn replaces the hints that overlap the new one. A full cache drops a random hint.
func (l *leaders) learn(hint *pb.LeaderHint) {
	if !endsAfter(hint, hint.Start) {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	first, _ := l.find(hint.Start)
	end := first
	for end < len(l.hints) && endsAfter(hint, l.hints[end].Start) {
		end++
	}
	if l.hints = slices.Replace(l.hints, first, end, hint); len(l.hints) > leaderHintsMax {
		i := rand.N(len(l.hints))
		l.hints = slices.Delete(l.hints, i, i+1)
	}
}

func (l *leaders) learnFrom(trailer metadata.MD) {
	for _, encoded := range trailer["nomad-leader-bin"] {
		if hint := new(pb.LeaderHint); proto.Unmarshal([]byte(encoded), hint) == nil {
			l.learn(hint)
		}
	}
}

func (l *leaders) forget(key []byte) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if i, found := l.find(key); found {
		l.hints = slices.Delete(l.hints, i, i+1)
	}
}

// find returns the position of the first hint that ends after the key, and whether that hint contains the key.
func (l *leaders) find(key []byte) (int, bool) {
	i := sort.Search(len(l.hints), func(i int) bool { return endsAfter(l.hints[i], key) })
	return i, i < len(l.hints) && bytes.Compare(l.hints[i].Start, key) <= 0
}

func endsAfter(hint *pb.LeaderHint, key []byte) bool {
	return len(hint.End) == 0 || bytes.Compare(hint.End, key) > 0
}
