package nodenomad

import (
	"context"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

func TestFieldIsSentOnlyToANodeThatObeysIt(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		requests := f.scriptTxns()
		f.features = map[string][]string{nodeB: {"incr_ttl"}}
		client := f.client()
		increment := func() error {
			return errorOf(client.Txn(t.Context(), Txn{Else: []Op{IncrWithTTLOp("n", 1, TTL(time.Second))}}))
		}
		for range 20 {
			succeeds(t, increment())
		}
		equal(t, []int{len(*requests), f.count("Txn", nodeB)}, []int{20, 20})

		// The node returns with an earlier release.
		f.locked(func() { f.features = nil })
		f.restart(nodeB)
		failsWith(t, increment(), ErrUnsupported)
		failsWith(t, errorOf(client.IncrWithTTL(t.Context(), "n", 1, TTL(time.Second))), ErrUnsupported)
		failsWith(t, errorOf(client.Get(t.Context(), "n", SkipRenewal())), ErrUnsupported)
		equal(t, len(*requests), 20)

		f.locked(func() { f.features = map[string][]string{nodeA: {"incr_ttl"}} })
		f.restart(nodeA)
		succeeds(t, increment())
	})
}

func TestRequestIsNotSentOnALaterConnectionThanItsFeatures(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		requests := f.scriptTxns()
		f.features = map[string][]string{nodeA: {"incr_ttl"}}
		downgrade := func(
			ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
			options ...grpc.CallOption,
		) error {
			if method == pb.Kv_Txn_FullMethodName {
				f.locked(func() { f.features = nil })
				f.restart(nodeA)
			}
			return invoke(ctx, method, request, response, conn, options...)
		}
		client := f.connect([]string{nodeA}, WithDialOptions(grpc.WithUnaryInterceptor(downgrade)))
		_, err := client.Txn(t.Context(), Txn{Then: []Op{IncrWithTTLOp("n", 1, TTL(time.Second))}})
		failsWith(t, err, ErrUnsupported)
		equal(t, len(*requests), 0)
	})
}

func TestUnknownMethodIsTriedAtEachNodeOnce(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		f.script(errNoMethod, &pb.CountResponse{Count: 3}, errNoMethod, errNoMethod)
		client := f.client()
		count, err := client.Count(t.Context(), Prefix("k"))
		succeeds(t, err)
		equal(t, count, 3)
		failsWith(t, errorOf(client.Count(t.Context(), Prefix("k"))), ErrUnsupported)
		equal(t, []int{f.count("Count", nodeA), f.count("Count", nodeB)}, []int{2, 2})
	})
}

// compressionLog records whether the last request was compressed.
type compressionLog struct {
	cluster    *fakeCluster
	compressed bool
}

func (l *compressionLog) HandleRPC(_ context.Context, event stats.RPCStats) {
	if header, ok := event.(*stats.InHeader); ok {
		l.cluster.locked(func() { l.compressed = header.Compression == "gzip" })
	}
}
func (*compressionLog) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (*compressionLog) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (*compressionLog) HandleConn(context.Context, stats.ConnStats)                       {}

func TestOnlyLargeRequestsToANodeWithGzipAreCompressed(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		log := &compressionLog{cluster: f}
		f.scriptTxns()
		f.features = map[string][]string{nodeA: {"gzip"}}
		f.serverOptions = []grpc.ServerOption{grpc.StatsHandler(log)}
		f.restart(nodeA, nodeB)
		compresses := func(gateway string, bytes int, options ...Option) bool {
			txn := Txn{Then: []Op{PutOp("k", make([]byte, bytes))}}
			succeeds(t, errorOf(f.connect([]string{gateway}, options...).Txn(t.Context(), txn)))
			return log.compressed
		}
		equal(t, compresses(nodeA, compressedMinBytes), true)
		equal(t, compresses(nodeA, 1000), false)
		equal(t, compresses(nodeB, compressedMinBytes), false)
		equal(t, compresses(nodeA, compressedMinBytes, WithoutCompression()), false)
	})
}
