// Graph requests name their graph, and a write that is in doubt is not repeated.

package nodenomad

import (
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

func TestGraphWriteIsRepeatedOnlyIfNothingChanged(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		var requests []*pb.GraphWriteRequest
		script := []error{errBusy, nil, errProxy, nil}
		f.graph = func(request *pb.GraphWriteRequest) (_ *pb.GraphWriteResponse, err error) {
			f.locked(func() { err, requests = script[len(requests)], append(requests, request) })
			return &pb.GraphWriteResponse{Deleted: true, Pending: true}, err
		}
		graph := f.client().Graph("/g/")
		edge := Edge{EdgeID{"a", "knows", "b", 2}, map[string]any{"since": 2020}}
		succeeds(t, graph.PutEdge(t.Context(), edge, TTL(time.Second)))
		failsWith(t, graph.PutVertex(t.Context(), Vertex{ID: "a"}), ErrUnknownOutcome)
		deletion, err := graph.DeleteVertex(t.Context(), "a")
		succeeds(t, err)
		equal(t, deletion, VertexDeletion{Existed: true, Pending: true})
		id := &pb.GraphEdgeId{Source: "a", EdgeType: "knows", Target: "b", Rank: 2}
		want := &pb.GraphEdge{Id: id, PropertiesJson: `{"since":2020}`, TtlMs: 1000}
		if len(requests) != 4 || requests[1].Graph != "/g/" || !proto.Equal(requests[1].GetPutEdge(), want) {
			t.Fatal(requests)
		}
	})
}

func TestCypherQueryNamesItsGraph(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		f.query = func(request *pb.QueryRequest, out grpc.ServerStreamingServer[pb.QueryResponse]) error {
			row := `["` + request.Graph + `",{"from":"a","type":"knows","to":"b","properties":{}}]`
			return out.Send(&pb.QueryResponse{Columns: []string{"graph", "r"}, RowsJson: []string{row}})
		}
		var prefix string
		var edge Edge
		for row, err := range f.client().Graph("/g/").Query(t.Context(), "MATCH") {
			succeeds(t, err)
			succeeds(t, row.Scan(&prefix, &edge))
		}
		equal(t, prefix, "/g/")
		equal(t, edge.EdgeID, EdgeID{From: "a", Type: "knows", To: "b"})
	})
}
