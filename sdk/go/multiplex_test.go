package nodenomad

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"sync"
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

// sharing is a client of one node. The node answers unary puts at once, and the test operates its streams.
type sharing struct {
	*fakeCluster
	*Client
	streams chan nodeStream
	unary   []*pb.PutRequest
}

type nodeStream struct {
	pb.Kv_MultiplexServer
	t   *testing.T
	end chan error
}

func withSharing(t *testing.T, test func(*testing.T, *sharing)) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		s := &sharing{fakeCluster: f, streams: make(chan nodeStream, 8)}
		f.put = func(_ context.Context, request *pb.PutRequest) (*pb.PutResponse, error) {
			f.locked(func() { s.unary = append(s.unary, request) })
			return &pb.PutResponse{Done: true, Ts: 1}, nil
		}
		f.multiplex = func(server pb.Kv_MultiplexServer) error {
			stream := nodeStream{server, t, make(chan error)}
			s.streams <- stream
			select {
			case err := <-stream.end:
				return err
			case <-server.Context().Done():
				return server.Context().Err()
			}
		}
		f.serverOptions = []grpc.ServerOption{grpc.StaticStreamWindowSize(64 << 10)}
		f.restart(nodeA)
		s.Client = f.connect([]string{nodeA}, WithMultiplexing(true))
		test(t, s)
	})
}

// elapse advances the fake clock.
func elapse(duration time.Duration) {
	<-time.After(duration)
	synctest.Wait()
}

// startPut returns once the put is waiting or has ended. The clock does not advance.
func (s *sharing) startPut(ctx context.Context, value []byte) <-chan error {
	done := make(chan error, 1)
	go func() {
		_, err := s.Put(ctx, "k", value)
		done <- err
	}()
	synctest.Wait()
	return done
}

func (s *sharing) startPuts(count int) (puts []<-chan error) {
	for range count {
		puts = append(puts, s.startPut(s.t.Context(), nil))
	}
	return puts
}

// takeUnary returns the unary puts since its previous call.
func (s *sharing) takeUnary() (puts []*pb.PutRequest) {
	s.locked(func() { puts, s.unary = s.unary, nil })
	return puts
}

// putOpensStream makes a put that must be unary and must not wait, and reports whether it has opened a stream.
func (s *sharing) putOpensStream() bool {
	s.t.Helper()
	put := s.startPut(s.t.Context(), nil)
	equal(s.t, []int{len(put), len(s.takeUnary())}, []int{1, 1})
	succeeds(s.t, <-put)
	return len(s.streams) > 0
}

// open returns a stream that takes calls.
func (s *sharing) open() nodeStream {
	s.t.Helper()
	equal(s.t, s.putOpensStream(), true)
	stream := <-s.streams
	succeeds(s.t, stream.SendHeader(nil))
	synctest.Wait()
	return stream
}

// requests reads requests until they have a number of calls.
func (n nodeStream) requests(calls int) (requests []*pb.MultiplexRequest) {
	for calls > 0 {
		request, err := n.Recv()
		succeeds(n.t, err)
		requests, calls = append(requests, request), calls-len(request.Calls)
		synctest.Wait()
	}
	return requests
}

func (n nodeStream) next() *pb.SingleCall { return n.requests(1)[0].Calls[0] }

func (n nodeStream) answer(results ...*pb.SingleResult) {
	succeeds(n.t, n.Send(&pb.MultiplexResponse{Results: results}))
	synctest.Wait()
}

func (n nodeStream) finish(err error) {
	n.end <- err
	synctest.Wait()
}

func written(index uint32) *pb.SingleResult {
	return &pb.SingleResult{Index: index, Result: &pb.SingleResult_Put{Put: &pb.PutResponse{Done: true, Ts: 2}}}
}

func failed(index uint32, code codes.Code, report *pb.Error) *pb.SingleResult {
	return &pb.SingleResult{Index: index, Status: int32(code), Result: &pb.SingleResult_Error{Error: report}}
}

func canceledWithoutDoubt(err error) bool {
	return errors.Is(err, context.Canceled) && !errors.Is(err, ErrUnknownOutcome)
}

func TestEachSharedCallHasItsOwnResultAndNoneWaits(t *testing.T) {
	withSharing(t, func(t *testing.T, s *sharing) {
		began := time.Now()
		stream := s.open()
		equal(t, metadata.ValueFromIncomingContext(stream.Context(), "nomad-timeout-ms"), []string{"60000"})
		puts := s.startPuts(4)
		first := stream.next()
		stream.answer(written(3), written(3), written(9))
		succeeds(t, <-puts[3])
		stream.answer(failed(1, codes.PermissionDenied, &pb.Error{Code: "forbidden", Outcome: unchanged}))
		failsWith(t, <-puts[1], ErrForbidden)
		equal(t, time.Since(began), 0)

		// A result of the wrong kind proves nothing, and a retry is unary.
		stream.answer(&pb.SingleResult{Index: 0, Result: &pb.SingleResult_Get{Get: &pb.GetResponse{}}})
		succeeds(t, <-puts[0])
		retry := s.takeUnary()[0].Id
		equal(t, []any{retry.Retry, retry.Sequence}, []any{true, first.GetPut().Id.Sequence})
		equal(t, []int{len(puts[2]), s.count("Put", nodeA)}, []int{0, 1 + 4})
	})
}

func TestTransactionTakesTwoSharedCalls(t *testing.T) {
	withSharing(t, func(t *testing.T, s *sharing) {
		stream, done := s.open(), make(chan error)
		go func() {
			_, err := s.Transact(t.Context(), func(ctx context.Context, tx *Tx) error {
				row, err := tx.Get(ctx, "k")
				return errors.Join(err, tx.Put("copy", row.Value))
			})
			done <- err
		}()
		equal(t, string(stream.next().GetSnapshot().Get), "k")
		snapshot := &pb.SnapshotResponse{At: 5, Got: &pb.GetResponse{Row: &pb.Row{Value: []byte("v")}}}
		stream.answer(&pb.SingleResult{Result: &pb.SingleResult_Snapshot{Snapshot: snapshot}})
		commit := stream.next().GetTxn()
		equal(t, []any{commit.At, string(commit.Then[0].GetPut().Value)}, []any{uint64(5), "v"})
		stream.answer(&pb.SingleResult{Index: 1, Result: &pb.SingleResult_Txn{Txn: &pb.TxnResponse{Done: true}}})
		succeeds(t, <-done)
	})
}

func TestCallsAfterTheLastResponseGoUnaryWithoutDoubt(t *testing.T) {
	withSharing(t, func(t *testing.T, s *sharing) {
		stream, began := s.open(), time.Now()
		puts := s.startPuts(2)
		succeeds(t, stream.Send(&pb.MultiplexResponse{Results: []*pb.SingleResult{written(0)}, Last: true}))
		succeeds(t, errors.Join(<-puts[0], <-puts[1]))
		unary := s.takeUnary()
		equal(t, []any{len(unary), unary[0].Id.Retry, s.count("Put", nodeA)}, []any{1, false, 1 + 2})
		equal(t, time.Since(began), 0)
		elapse(openingInterval)
		s.open()
	})
}

func TestBrokenStreamRetriesUnansweredWritesWithTheirIDs(t *testing.T) {
	for _, end := range []error{errProxy, nil, errAborted, status.Error(codes.Unimplemented, "from a proxy")} {
		withSharing(t, func(t *testing.T, s *sharing) {
			stream := s.open()
			puts := s.startPuts(2)
			want := stream.requests(2)[1].Calls[0].GetPut()
			want.Id.Retry = true
			stream.answer(written(0))
			stream.finish(end)
			succeeds(t, errors.Join(<-puts[0], <-puts[1]))
			if retries := s.takeUnary(); len(retries) != 1 || !proto.Equal(retries[0], want) {
				t.Fatalf("after %v, got the retries %v, want %v", end, retries, want)
			}
		})
	}
}

func TestFailedOpeningIsRepeatedAfterAPause(t *testing.T) {
	for _, test := range []struct {
		// end is nil for a node that withholds the headers.
		end   error
		pause time.Duration
	}{
		{nil, refusalPause},
		{status.Error(codes.Unimplemented, "unknown method"), refusalPause},
		{status.Error(codes.PermissionDenied, "from a proxy"), refusalPause},
		{errProxy, openingInterval},
		{errBusy, openingInterval},
	} {
		withSharing(t, func(t *testing.T, s *sharing) {
			equal(t, s.putOpensStream(), true)
			stream := <-s.streams
			equal(t, s.putOpensStream(), false)
			if test.end == nil {
				elapse(lateLimit)
				failsWith(t, stream.Context().Err(), context.Canceled)
			} else {
				stream.finish(test.end)
			}
			elapse(test.pause - 1)
			equal(t, s.putOpensStream(), false)
			elapse(1)
			s.open()
			equal(t, len(s.transitions()), 0)
		})
	}
}

func TestSharedCallsKeepTheirDeadlinesAndCancellation(t *testing.T) {
	withSharing(t, func(t *testing.T, s *sharing) {
		stream := s.open()
		ctx, cancel := context.WithCancel(t.Context())
		short, cancelShort := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancelShort()
		expired, canceled, patient := s.startPut(short, nil), s.startPut(ctx, nil), s.startPut(t.Context(), nil)
		equal(t, []uint32{stream.next().TimeoutMs, stream.next().TimeoutMs}, []uint32{90, 4900})
		cancel()
		failsWith(t, <-canceled, ErrUnknownOutcome)
		failsWith(t, <-expired, ErrUnknownOutcome)
		stream.answer(written(0), written(1), written(2))
		succeeds(t, <-patient)

		// Abandoned calls that got their results leave the stream in use.
		elapse(time.Minute)
		s.startPuts(1)
		equal(t, len(s.takeUnary()), 0)
	})
}

func TestCallsQueueBehindAFrozenNodeAndKeepTheirCancellation(t *testing.T) {
	withSharing(t, func(t *testing.T, s *sharing) {
		stream, value := s.open(), make([]byte, sharedCallMaxBytes-64)
		ctx, cancel := context.WithCancel(t.Context())
		var puts []<-chan error
		for range 40 {
			puts = append(puts, s.startPut(ctx, value))
		}
		for range requestMaxCalls + 2 {
			s.startPut(t.Context(), value)
		}
		cancel()
		synctest.Wait()
		sent := 0
		for _, put := range puts {
			equal(t, len(put), 1)
			if !canceledWithoutDoubt(<-put) {
				sent++
			}
		}
		equal(t, 0 < sent && sent < len(puts), true)

		// The node gets exactly the canceled calls that are in doubt, and then the others in full requests.
		equal(t, len(stream.requests(sent)), sent)
		rest := stream.requests(requestMaxCalls + 2)
		equal(t, []int{len(rest[0].Calls), len(rest[1].Calls)}, []int{requestMaxCalls, 2})
		equal(t, proto.Size(rest[0]) < 1<<20, true)
	})
}

func TestUnansweredCallsAreBoundedEvenIfAbandoned(t *testing.T) {
	withSharing(t, func(t *testing.T, s *sharing) {
		stream := s.open()
		ctx, cancel := context.WithCancel(t.Context())
		for range unansweredMax {
			s.startPut(ctx, nil)
		}
		cancel()
		equal(t, s.putOpensStream(), false)
		stream.answer(written(7))
		put := s.startPut(t.Context(), nil)
		stream.answer(written(unansweredMax))
		succeeds(t, <-put)
		equal(t, len(s.takeUnary()), 0)
	})
}

func TestStuckStreamIsReplaced(t *testing.T) {
	withSharing(t, func(t *testing.T, s *sharing) {
		stuck := s.open()
		succeeds(t, <-s.startPut(t.Context(), nil))
		equal(t, s.takeUnary()[0].Id.Retry, true)
		elapse(lateLimit)
		s.open()
		elapse(attemptTimeoutMax)
		failsWith(t, stuck.Context().Err(), context.Canceled)
	})
}

func TestSharedCallLeavesASilentGateway(t *testing.T) {
	withSharing(t, func(t *testing.T, s *sharing) {
		s.open()
		put, began := s.startPut(t.Context(), nil), time.Now()
		s.locked(func() { s.hanging = nodeA })
		s.pool.update([]string{nodeB})
		succeeds(t, <-put)
		equal(t, []any{s.count("Put", nodeB), s.takeUnary()[0].Id.Retry}, []any{1, true})
		equal(t, time.Since(began) < 1500*time.Millisecond, true)
	})
}

func TestCallsThatCannotShareAreUnary(t *testing.T) {
	withSharing(t, func(t *testing.T, s *sharing) {
		s.open()
		s.startPut(t.Context(), make([]byte, sharedCallMaxBytes))
		s.startPut(metadata.AppendToOutgoingContext(t.Context(), "traceparent", "x"), nil)
		equal(t, len(s.takeUnary()), 2)
		// The fake's dialer is a dial option.
		for _, options := range [][]Option{nil, {WithMultiplexing(false)}} {
			s.Client = s.connect([]string{nodeA}, options...)
			equal(t, s.putOpensStream(), false)
		}
	})
}

func TestReplacedTokenGetsANewStream(t *testing.T) {
	withSharing(t, func(t *testing.T, s *sharing) {
		old := s.open()
		elapse(openingInterval)
		put := s.startPut(t.Context(), nil)
		s.pool.config.Store(&Config{Gateways: []string{nodeA}, Token: "other"})
		equal(t, []string{tokenOf(old.Context()), tokenOf(s.open().Context())}, []string{"secret", "other"})
		old.next()
		_, err := old.Recv()
		failsWith(t, err, io.EOF)
		old.answer(written(0))
		succeeds(t, <-put)

		// The end of the old stream leaves the new one in use.
		old.finish(nil)
		s.startPuts(1)
		equal(t, len(s.takeUnary()), 0)
	})
}

func TestStreamEndsWithItsGatewayOrClient(t *testing.T) {
	withSharing(t, func(t *testing.T, s *sharing) {
		retired := s.open()
		s.pool.config.Store(&Config{Gateways: []string{nodeB}, Token: "secret"})
		s.pool.update(nil)
		_, err := retired.Recv()
		failsWith(t, err, io.EOF)

		stream := s.open()
		put := s.startPut(t.Context(), nil)
		s.Close()
		failsWith(t, <-put, ErrUnknownOutcome)
		synctest.Wait()
		failsWith(t, stream.Context().Err(), context.Canceled)
		failsWith(t, retired.Context().Err(), context.Canceled)
	})
}

func TestStreamDeliversHintsIfDiscoveryIsOn(t *testing.T) {
	withSharing(t, func(t *testing.T, s *sharing) {
		s.leaders.setNodes([]*pb.Gateway{{Node: "n" + nodeB, Address: nodeB}})
		stream := s.open()
		equal(t, metadata.ValueFromIncomingContext(stream.Context(), "nomad-leader-hints"), []string{"1"})
		succeeds(t, stream.Send(&pb.MultiplexResponse{Leaders: []*pb.LeaderHint{hint("", "", nodeB)}}))
		synctest.Wait()
		equal(t, s.leaders.address([]byte("k")), nodeB)

		s.Client = s.connect([]string{nodeA}, WithMultiplexing(true), WithoutDiscovery())
		equal(t, metadata.ValueFromIncomingContext(s.open().Context(), "nomad-leader-hints"), nil)
	})
}

func TestRandomStreamEndsNeverMixUpOrRepeatCalls(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		random, applied, shared := rand.New(rand.NewPCG(1, 2)), map[string]bool{}, 0
		draw := func(n int) (drawn int) {
			f.locked(func() { drawn = random.IntN(n) })
			return drawn
		}
		// A put's timestamp is its key, and only a declared retry may arrive twice.
		f.put = func(_ context.Context, request *pb.PutRequest) (*pb.PutResponse, error) {
			f.locked(func() {
				if applied[string(request.Key)] && !request.Id.Retry {
					t.Errorf("the put of %s was applied twice", request.Key)
				}
				applied[string(request.Key)] = true
			})
			response := &pb.PutResponse{Done: true}
			_, err := fmt.Sscan(string(request.Key), &response.Ts)
			return response, err
		}
		f.multiplex = func(stream pb.Kv_MultiplexServer) error {
			err := stream.SendHeader(nil)
			for index := uint32(0); err == nil; {
				var request *pb.MultiplexRequest
				if request, err = stream.Recv(); err != nil {
					break
				}
				response := &pb.MultiplexResponse{}
				for _, call := range request.Calls {
					if response.Last = draw(100) == 0; response.Last {
						return stream.Send(response)
					}
					put, _ := f.put(stream.Context(), call.GetPut())
					result := &pb.SingleResult{Index: index, Result: &pb.SingleResult_Put{Put: put}}
					response.Results = append([]*pb.SingleResult{result}, response.Results...)
					index++
					f.locked(func() { shared++ })
					if draw(100) == 0 {
						return errProxy
					}
				}
				err = stream.Send(response)
			}
			return err
		}
		client := f.client(WithMultiplexing(true))
		var callers sync.WaitGroup
		for caller := range 16 {
			callers.Go(func() {
				for key := caller * 100; key < caller*100+60; key++ {
					if ts, err := client.Put(t.Context(), fmt.Sprint(key), nil); err != nil || ts != Timestamp(key) {
						t.Errorf("the put of %d got %d, %v", key, ts, err)
					}
					<-time.After(time.Duration(draw(2)) * openingInterval)
				}
			})
		}
		callers.Wait()
		f.locked(func() { equal(t, shared > 100, true) })
	})
}
