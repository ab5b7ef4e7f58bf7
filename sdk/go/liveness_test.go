package nodenomad

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

// slowTxns makes each commit take the duration. It returns the log of write IDs.
func slowTxns(f *fakeCluster, duration func(attempt int) time.Duration) *[]*pb.WriteId {
	var ids []*pb.WriteId
	f.txn = func(ctx context.Context, request *pb.TxnRequest) (*pb.TxnResponse, error) {
		var attempt int
		f.locked(func() { ids = append(ids, request.Id); attempt = len(ids) })
		pause(ctx, duration(attempt))
		return &pb.TxnResponse{Done: true, Ts: 7}, ctx.Err()
	}
	return &ids
}

func pause(ctx context.Context, duration time.Duration) {
	select {
	case <-time.After(duration):
	case <-ctx.Done():
	}
}

// firstProbeHangs simulates a freeze of whichever gateway has the first slow attempt.
func firstProbeHangs(f *fakeCluster) {
	var frozen atomic.Value
	f.ping = func(ctx context.Context, address string) {
		if frozen.CompareAndSwap(nil, address); frozen.Load() == address {
			f.locked(func() { f.hanging = address })
		}
	}
}

func TestWriteLeavesASilentGatewayWithTheSameID(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		firstProbeHangs(f)
		ids := slowTxns(f, func(attempt int) time.Duration {
			if attempt == 1 {
				return time.Hour
			}
			return 0
		})
		client, began := f.client(), time.Now()
		for range 20 {
			succeeds(t, increment(t.Context(), client))
		}
		if waited := time.Since(began); waited < silenceLimit || waited > 1500*time.Millisecond {
			t.Errorf("the writes took %v", waited)
		}
		first, second := (*ids)[0], (*ids)[1]
		equal(t, []any{second.Client, second.Sequence, second.Retry}, []any{first.Client, first.Sequence, true})
		equal(t, f.count("Txn", f.hanging), 1)
	})
}

func TestSlowWriteIsNotRepeatedWithoutEvidence(t *testing.T) {
	for name, test := range map[string]struct {
		gateways  []string
		probeTime time.Duration
	}{
		"the gateway answers probes":   {[]string{nodeA, nodeB}, 0},
		"the gateway answers slowly":   {[]string{nodeA, nodeB}, 900 * time.Millisecond},
		"all gateways are equally far": {[]string{nodeA, nodeB}, 1500 * time.Millisecond},
		"no gateway answers":           {[]string{nodeA, nodeB}, time.Hour},
		"there is no other gateway":    {[]string{nodeA}, time.Hour},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, func(t *testing.T, f *fakeCluster) {
				f.ping = func(ctx context.Context, _ string) { pause(ctx, test.probeTime) }
				ids := slowTxns(f, func(int) time.Duration { return 4 * time.Second })
				succeeds(t, increment(t.Context(), f.connect(test.gateways)))
				equal(t, len(*ids), 1)
			})
		})
	}
}

func TestCallLeavesAGatewayEarlyOnlyOnce(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		// On a slow link, the probe queues behind a large request wherever the request goes.
		var probes atomic.Int32
		f.ping = func(ctx context.Context, _ string) {
			if probes.Add(1)%2 == 1 {
				<-ctx.Done()
			}
		}
		ids := slowTxns(f, func(int) time.Duration { return 4 * time.Second })
		succeeds(t, increment(t.Context(), f.client()))
		equal(t, len(*ids), 2)
	})
}

func TestConcurrentCallsShareProbesAndAnIdleClientSendsNone(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		var probes atomic.Int32
		f.ping = func(context.Context, string) { probes.Add(1) }
		slowTxns(f, func(int) time.Duration { return 5*livenessInterval + time.Millisecond })
		client, results := f.connect([]string{nodeA}), make(chan error)
		time.Sleep(time.Second)
		for range 50 {
			go func() { results <- increment(t.Context(), client) }()
		}
		for range 50 {
			succeeds(t, <-results)
		}
		time.Sleep(time.Minute)
		equal(t, probes.Load(), 5)
	})
}

func TestGraphWriteAndQueryOutlastASilence(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		f.graph = func(*pb.GraphWriteRequest) (*pb.GraphWriteResponse, error) {
			time.Sleep(3 * time.Second)
			return &pb.GraphWriteResponse{}, nil
		}
		f.query = func(_ *pb.QueryRequest, out grpc.ServerStreamingServer[pb.QueryResponse]) error {
			time.Sleep(3 * time.Second)
			return out.Send(&pb.QueryResponse{})
		}
		client, results := f.client(), make(chan error)
		f.locked(func() { f.hanging = nodeA })
		const calls = 30
		for range calls {
			go func() { results <- get(t, client) }()
			go func() { results <- client.Graph("/g/").PutVertex(t.Context(), Vertex{ID: "ann"}) }()
			go func() {
				var failure error
				for _, err := range client.Query(t.Context(), "SELECT 1") {
					failure = err
				}
				results <- failure
			}()
		}
		for range 3 * calls {
			succeeds(t, <-results)
		}
		equal(t, f.count("Get", "") > calls, true)
		equal(t, []int{f.count("GraphWrite", ""), f.count("Query", "")}, []int{calls, calls})
	})
}
