package nodenomad

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

// sharing is a client whose first calls are stalled, so that further calls form a group. The test answers each group.
type sharing struct {
	*fakeCluster
	*Client
	groups chan receivedGroup
	// unstall lets one stalled call finish.
	unstall chan struct{}
	// alone lists the unary puts, except the stalled ones.
	alone []*pb.PutRequest
}

type receivedGroup struct {
	*pb.MultiplexRequest
	grpc.ServerStreamingServer[pb.MultiplexResponse]
	end chan error
}

func withSharing(t *testing.T, test func(*testing.T, *sharing)) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		s := &sharing{fakeCluster: f, groups: make(chan receivedGroup, 8), unstall: make(chan struct{})}
		f.put = func(ctx context.Context, request *pb.PutRequest) (*pb.PutResponse, error) {
			if string(request.Key) != "stalled" {
				f.locked(func() { s.alone = append(s.alone, request) })
			} else {
				select {
				case <-s.unstall:
				case <-ctx.Done():
				}
			}
			return &pb.PutResponse{Done: true, Ts: 1}, ctx.Err()
		}
		f.multiplex = func(request *pb.MultiplexRequest, out grpc.ServerStreamingServer[pb.MultiplexResponse]) error {
			group := receivedGroup{request, out, make(chan error)}
			s.groups <- group
			select {
			case err := <-group.end:
				return err
			case <-out.Context().Done():
				return out.Context().Err()
			}
		}
		s.Client = f.connect([]string{nodeA}, WithMultiplexing(true))
		for range aloneMax {
			s.startPut(t.Context(), "stalled", nil)
		}
		test(t, s)
	})
}

// startPut returns once the put is waiting. The clock does not advance.
func (s *sharing) startPut(ctx context.Context, key string, value []byte) <-chan error {
	done := make(chan error, 1)
	go func() {
		_, err := s.Put(ctx, key, value)
		done <- err
	}()
	synctest.Wait()
	return done
}

func (s *sharing) startPuts(count int) (puts []<-chan error) {
	for i := range count {
		puts = append(puts, s.startPut(s.t.Context(), fmt.Sprint(i), nil))
	}
	return puts
}

func (g receivedGroup) answer(results ...*pb.SingleResult) {
	_ = g.Send(&pb.MultiplexResponse{Results: results})
	synctest.Wait()
}

func written(index uint32) *pb.SingleResult {
	return &pb.SingleResult{Index: index, Result: &pb.SingleResult_Put{Put: &pb.PutResponse{Done: true, Ts: 2}}}
}

func failed(index uint32, code codes.Code, report *pb.Error) *pb.SingleResult {
	return &pb.SingleResult{Index: index, Status: int32(code), Result: &pb.SingleResult_Error{Error: report}}
}

func TestGroupLeavesAtTheNextResponseAndEachCallHasItsOwnResult(t *testing.T) {
	withSharing(t, func(t *testing.T, s *sharing) {
		began := time.Now()
		puts := s.startPuts(4)
		s.unstall <- struct{}{}
		group := <-s.groups
		group.answer(written(3), failed(1, codes.PermissionDenied, &pb.Error{Code: "forbidden", Outcome: unchanged}))
		succeeds(t, <-puts[3])
		failsWith(t, <-puts[1], ErrForbidden)
		group.answer(failed(0, codes.Unknown, &pb.Error{Code: "unknown_outcome", Outcome: pb.Outcome_OUTCOME_UNKNOWN}))
		equal(t, len(puts[0])+len(puts[2]), 0)
		equal(t, s.count("Put", nodeA), 1+3)

		// The unanswered call holds back nothing, and nothing has waited for a timer.
		succeeds(t, <-s.startPut(t.Context(), "lone", nil))
		s.locked(func() { equal(t, len(s.alone), 1) })
		equal(t, time.Since(began), 0)

		succeeds(t, <-puts[0])
		equal(t, s.alone[1].Id.Retry, true)
		equal(t, s.alone[1].Id.Sequence, group.Calls[0].GetPut().Id.Sequence)
	})
}

func TestStalledCallsDelayOthersOnceAndBriefly(t *testing.T) {
	withSharing(t, func(t *testing.T, s *sharing) {
		began := time.Now()
		for range 3 {
			succeeds(t, <-s.startPut(t.Context(), "other", nil))
		}
		equal(t, time.Since(began), holdLimit)
		equal(t, len(s.groups), 0)
	})
}

func TestBrokenGroupRetriesUnansweredWritesWithTheirIDs(t *testing.T) {
	for _, end := range []error{errProxy, nil, status.Error(codes.Unimplemented, "from a proxy")} {
		withSharing(t, func(t *testing.T, s *sharing) {
			puts := s.startPuts(2)
			group := <-s.groups
			group.answer(written(0), written(7))
			group.end <- end
			succeeds(t, errors.Join(<-puts[0], <-puts[1]))
			want := group.Calls[1].GetPut()
			want.Id.Retry = true
			if len(s.alone) != 1 || !proto.Equal(s.alone[0], want) {
				t.Fatalf("after %v, got the retries %v, want %v", end, s.alone, want)
			}
		})
	}
}

func TestSharedCallsKeepTheirDeadlinesAndCancellation(t *testing.T) {
	withSharing(t, func(t *testing.T, s *sharing) {
		early, cancelEarly := context.WithCancel(t.Context())
		late, cancelLate := context.WithCancel(t.Context())
		short, cancelShort := context.WithTimeout(t.Context(), 102*time.Millisecond)
		defer cancelShort()
		unsent := s.startPut(early, "unsent", nil)
		canceled := s.startPut(late, "canceled", nil)
		expired := s.startPut(short, "expired", nil)
		patient := s.startPut(t.Context(), "patient", nil)
		cancelEarly()
		if err := <-unsent; !errors.Is(err, context.Canceled) || errors.Is(err, ErrUnknownOutcome) {
			t.Fatalf("a put that was never sent got %v", err)
		}
		group := <-s.groups
		equal(t, len(group.Calls), 3)
		equal(t, []uint32{group.Calls[1].TimeoutMs, group.Calls[2].TimeoutMs}, []uint32{90, 4898})
		cancelLate()
		failsWith(t, <-canceled, ErrUnknownOutcome)
		failsWith(t, <-expired, ErrUnknownOutcome)
		group.answer(written(2))
		succeeds(t, <-patient)
		equal(t, len(s.alone), 0)
	})
}

func TestReadNeverJoinsAGroupThatWasSentBeforeIt(t *testing.T) {
	withSharing(t, func(t *testing.T, s *sharing) {
		rows := make(chan Row, 4)
		readTwice := func() receivedGroup {
			for _, option := range []GetOption{Stale(), At(9)} {
				go func() {
					row, _ := s.Get(t.Context(), "k", option)
					rows <- row
				}()
				synctest.Wait()
			}
			return <-s.groups
		}
		for ts, group := range []receivedGroup{readTwice(), readTwice()} {
			equal(t, len(group.Calls), 2)
			equal(t, []uint64{group.Calls[0].GetGet().At, group.Calls[1].GetGet().At}, []uint64{0, 9})
			response := &pb.GetResponse{Row: &pb.Row{Ts: uint64(ts + 1)}}
			group.answer(&pb.SingleResult{Result: &pb.SingleResult_Get{Get: response}})
			equal(t, len(rows), 1)
			equal(t, (<-rows).Timestamp, Timestamp(ts+1))
		}
	})
}

func TestCallsThatCannotShareGoAlone(t *testing.T) {
	withSharing(t, func(t *testing.T, s *sharing) {
		s.startPuts(2)
		s.startPut(t.Context(), "large", make([]byte, sharedCallMaxBytes))
		s.startPut(metadata.AppendToOutgoingContext(t.Context(), "traceparent", "x"), "traced", nil)
		s.pool.config.Store(&Config{Gateways: []string{nodeA}, Token: "other"})
		s.startPut(t.Context(), "other user", nil)
		equal(t, len(s.alone), 3)
		group := <-s.groups
		equal(t, len(group.Calls), 2)
		equal(t, tokenOf(group.Context()), "secret")
		equal(t, s.connect([]string{nodeA}).settings.multiplexes(), false)
	})
}

func TestGroupsAreBounded(t *testing.T) {
	withSharing(t, func(t *testing.T, s *sharing) {
		for range groupMaxCalls + 2 {
			s.startPut(t.Context(), "k", make([]byte, sharedCallMaxBytes-64))
		}
		equal(t, len(s.groups), 1)
		full := <-s.groups
		equal(t, []int{len(full.Calls), len((<-s.groups).Calls)}, []int{groupMaxCalls, 2})
		equal(t, proto.Size(full.MultiplexRequest) < 1<<20, true)
	})
}

func TestCallsGoAloneForAWhileAfterAProxyRefusesMultiplex(t *testing.T) {
	withSharing(t, func(t *testing.T, s *sharing) {
		puts := s.startPuts(2)
		(<-s.groups).end <- status.Error(codes.Unimplemented, "unknown method")
		succeeds(t, errors.Join(<-puts[0], <-puts[1]))
		equal(t, s.alone[0].Id.Retry && s.alone[1].Id.Retry, true)
		formsGroup := func() bool {
			for range aloneMax {
				s.startPut(t.Context(), "stalled", nil)
			}
			s.startPuts(2)
			time.Sleep(2 * holdLimit)
			return len(s.groups) > 0
		}
		equal(t, formsGroup(), false)
		time.Sleep(refusalPause)
		equal(t, formsGroup(), true)
	})
}

func TestCloseEndsSharedCalls(t *testing.T) {
	withSharing(t, func(t *testing.T, s *sharing) {
		sent := s.startPuts(2)
		<-s.groups
		queued := s.startPuts(2)
		s.Close()
		failsWith(t, <-sent[0], ErrUnknownOutcome)
		failsWith(t, <-queued[0], ErrClosed)
	})
}

func hint(start, end, address string) *pb.LeaderHint {
	return &pb.LeaderHint{Start: []byte(start), End: []byte(end), Node: "n" + address}
}

func TestGroupDeliversHints(t *testing.T) {
	withSharing(t, func(t *testing.T, s *sharing) {
		s.leaders.setNodes([]*pb.Gateway{{Node: "n" + nodeB, Address: nodeB}})
		s.startPuts(2)
		group := <-s.groups
		equal(t, metadata.ValueFromIncomingContext(group.Context(), "nomad-leader-hints"), []string{"1"})
		succeeds(t, group.Send(&pb.MultiplexResponse{Leaders: []*pb.LeaderHint{hint("", "", nodeB)}}))
		synctest.Wait()
		equal(t, s.leaders.address([]byte("k")), nodeB)
	})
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
