// Property graphs: Cypher queries, and writes of single vertices and edges.

package nodenomad

import (
	"context"
	"encoding/json"
	"iter"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

// Graph is an existing graph. It is safe for concurrent use.
//
// A graph write has no write ID, so it is not repeated once it is in doubt: it fails with [ErrUnknownOutcome].
// Repeating the write is harmless, unless another client has changed the same vertex or edge meanwhile.
type Graph struct {
	client *Client
	prefix string
}

// Vertex is a vertex of a graph. A vertex in a query's result can be scanned into it.
type Vertex struct {
	ID string
	// Label is empty if the vertex has none.
	Label      string
	Properties map[string]any
}

// EdgeID identifies an edge.
type EdgeID struct {
	From, Type, To string
	// Rank distinguishes edges with the same ends and type.
	Rank uint64
}

// Edge is an edge of a graph. An edge in a query's result can be scanned into it.
type Edge struct {
	EdgeID
	Properties map[string]any
}

// VertexDeletion is the result of [Graph.DeleteVertex].
type VertexDeletion struct {
	Existed bool
	// Pending means that the vertex is gone, but its edges occupy space and its ID cannot be used. Delete it again to
	// continue.
	Pending bool
}

// Graph returns the graph that `nomad graph create` has created under a key prefix. It sends no request.
func (c *Client) Graph(prefix string) Graph { return Graph{c, prefix} }

// Query is like [Client.Query], for the Cypher subset. [MaxRowsRead] limits the edges read, and 0 means 1,000,000.
func (g Graph) Query(ctx context.Context, cypher string, options ...QueryOption) iter.Seq2[QueryRow, error] {
	if g.prefix == "" {
		return func(yield func(QueryRow, error) bool) {
			yield(QueryRow{}, invalid("the prefix of a graph cannot be empty"))
		}
	}
	onGraph := queryOption(func(q *query) { q.graph = g.prefix })
	return g.client.Query(ctx, cypher, append([]QueryOption{onGraph}, options...)...)
}

// PutVertex creates a vertex, or replaces its label and properties. The vertex keeps its edges.
func (g Graph) PutVertex(ctx context.Context, vertex Vertex) error {
	properties, err := encodeProperties(vertex.Properties)
	if err != nil {
		return err
	}
	put := &pb.GraphVertex{Id: vertex.ID, Label: vertex.Label, PropertiesJson: properties}
	_, err = g.write(ctx, &pb.GraphWriteRequest{Change: &pb.GraphWriteRequest_PutVertex{PutVertex: put}})
	return err
}

// PutEdge creates an edge between existing vertices, or replaces its properties and expiry time. A ttl of 0 means that
// the edge does not expire.
func (g Graph) PutEdge(ctx context.Context, edge Edge, ttl TTL) (err error) {
	put := &pb.GraphEdge{Id: edge.encode()}
	if put.PropertiesJson, err = encodeProperties(edge.Properties); err != nil {
		return err
	}
	if put.TtlMs, err = ttl.milliseconds(); err != nil {
		return err
	}
	_, err = g.write(ctx, &pb.GraphWriteRequest{Change: &pb.GraphWriteRequest_PutEdge{PutEdge: put}})
	return err
}

// DeleteVertex deletes a vertex and its edges.
func (g Graph) DeleteVertex(ctx context.Context, id string) (VertexDeletion, error) {
	response, err := g.write(ctx, &pb.GraphWriteRequest{Change: &pb.GraphWriteRequest_DeleteVertex{DeleteVertex: id}})
	return VertexDeletion{response.GetDeleted(), response.GetPending()}, err
}

// DeleteEdge deletes an edge, and returns whether it existed.
func (g Graph) DeleteEdge(ctx context.Context, id EdgeID) (bool, error) {
	change := &pb.GraphWriteRequest_DeleteEdge{DeleteEdge: id.encode()}
	response, err := g.write(ctx, &pb.GraphWriteRequest{Change: change})
	return response.GetDeleted(), err
}

func (g Graph) write(ctx context.Context, request *pb.GraphWriteRequest) (_ *pb.GraphWriteResponse, err error) {
	c := g.client
	ctx, end := c.settings.hooks.call(ctx, "GraphWrite")
	defer func() { end(err) }()
	request.Graph = g.prefix
	return writeOnce(ctx, c, "GraphWrite", 0, services.GraphWrite, request)
}

func (id EdgeID) encode() *pb.GraphEdgeId {
	return &pb.GraphEdgeId{Source: id.From, EdgeType: id.Type, Target: id.To, Rank: id.Rank}
}

func encodeProperties(properties map[string]any) (string, error) {
	if len(properties) == 0 {
		return "", nil
	}
	text, err := json.Marshal(properties)
	if err != nil {
		return "", invalid("a property cannot be encoded as JSON: %v", err)
	}
	return string(text), nil
}
