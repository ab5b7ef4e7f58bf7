package nodenomad

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

func hint(start, end, address string) *pb.LeaderHint {
	return &pb.LeaderHint{Start: []byte(start), End: []byte(end), Node: "n" + address}
}

// hintAtB makes all reads name the second node as their leader, even if the client has not asked.
func hintAtB(f *fakeCluster) (asked *bool) {
	asked = new(bool)
	f.members = []string{nodeA, nodeB}
	f.get = func(ctx context.Context, _ *pb.GetRequest) (*pb.GetResponse, error) {
		f.locked(func() { *asked = metadata.ValueFromIncomingContext(ctx, "nomad-leader-hints") != nil })
		encoded, _ := proto.Marshal(hint("a", "m", nodeB))
		return &pb.GetResponse{Row: &pb.Row{}}, grpc.SetTrailer(ctx, metadata.Pairs("nomad-leader-bin", string(encoded)))
	}
	return asked
}

// readsAtA returns how many of 40 successful reads have tried the first node.
func readsAtA(f *fakeCluster, c *Client, key string, options ...GetOption) int {
	before := f.count("Get", nodeA)
	for range 40 {
		_, err := c.Get(f.t.Context(), key, options...)
		succeeds(f.t, err)
		synctest.Wait()
	}
	return f.count("Get", nodeA) - before
}

func TestHintsRouteCallsWhileTheLeaderWorks(t *testing.T) {
	for _, freezes := range []bool{false, true} {
		withCluster(t, func(t *testing.T, f *fakeCluster) {
			asked := hintAtB(f)
			c := f.connect([]string{nodeA})
			equal(t, readsAtA(f, c, "k"), 1)
			equal(t, *asked, true)
			equal(t, readsAtA(f, c, "m") > 0, true)
			equal(t, readsAtA(f, c, "k", Stale()) > 0, true)
			before := f.count("Get", nodeB)
			if freezes {
				f.locked(func() { f.hanging = nodeB })
			} else {
				f.stop(nodeB)
			}
			equal(t, readsAtA(f, c, "k"), 40)
			equal(t, f.count("Get", nodeB)-before <= 1, true)
		})
	}
}

func TestClientWithoutDiscoveryIgnoresHints(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		asked := hintAtB(f)
		equal(t, readsAtA(f, f.connect([]string{nodeA}, WithoutDiscovery()), "k"), 40)
		equal(t, *asked, false)
	})
}

func TestHintsReplaceWhatTheyOverlapAndAreBounded(t *testing.T) {
	l := leaders{addresses: map[string]string{"n1": "1", "n2": "2", "n3": "3"}}
	routes := func() (all string) {
		for key := range strings.SplitSeq("a b c d e f", " ") {
			all += (l.address([]byte(key)) + "-")[:1]
		}
		return all
	}
	for _, h := range []*pb.LeaderHint{hint("e", "", "3"), hint("", "b", "1"), hint("c", "e", "2"), hint("d", "a", "1")} {
		l.learn(h)
	}
	equal(t, routes(), "1-2233")
	l.learn(hint("b", "d", "3"))
	equal(t, routes(), "133-33")
	l.forget([]byte("f"))
	l.learn(hint("", "b", "unknown"))
	equal(t, routes(), "-33---")
	for i := range leaderHintsMax + 10 {
		l.learn(hint(fmt.Sprintf("%05d", i), fmt.Sprintf("%05d", i+1), "1"))
	}
	equal(t, len(l.hints), leaderHintsMax)
	equal(t, slices.IsSortedFunc(l.hints, func(a, b *pb.LeaderHint) int { return slices.Compare(a.Start, b.Start) }), true)
}
