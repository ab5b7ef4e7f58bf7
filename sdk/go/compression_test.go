package nodenomad

import (
	"context"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"
)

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

func TestOnlyLargeRequestsAreCompressed(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		log := &compressionLog{cluster: f}
		f.scriptTxns()
		f.serverOptions = []grpc.ServerOption{grpc.StatsHandler(log)}
		f.restart(nodeA, nodeB)
		compresses := func(gateway string, bytes int, options ...Option) bool {
			txn := Txn{Then: []Op{PutOp("k", make([]byte, bytes))}}
			succeeds(t, errorOf(f.connect([]string{gateway}, options...).Txn(t.Context(), txn)))
			return log.compressed
		}
		equal(t, compresses(nodeA, compressedMinBytes, WithCompression()), true)
		equal(t, compresses(nodeA, 1000, WithCompression()), false)
		equal(t, compresses(nodeA, compressedMinBytes), false)
	})
}
