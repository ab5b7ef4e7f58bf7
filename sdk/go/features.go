// Feature negotiation. A node ignores a field that it does not know, so a request that depends on such a field is sent
// only on a connection whose node has listed the feature. An unknown method needs no such care, because it fails.

package nodenomad

import (
	"context"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/protobuf/proto"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

const compressedMinBytes = 64 << 10

// features is what the node of one connection supports.
type features struct {
	connection uint64
	names      []string
}

// requiredFeature returns the feature without which a node would ignore a part of the request, if any.
func requiredFeature(request proto.Message) string {
	hasTTL := func(operation *pb.Operation) bool { return operation.GetIncr().GetTtlMs() != 0 }
	switch r := request.(type) {
	case *pb.GetRequest:
		if r.SkipRenewal {
			return "skip_renewal"
		}
	case *pb.IncrRequest:
		if r.TtlMs != 0 {
			return "incr_ttl"
		}
	case *pb.TxnRequest:
		if slices.ContainsFunc(r.Then, hasTTL) || slices.ContainsFunc(r.Otherwise, hasTTL) {
			return "incr_ttl"
		}
	}
	return ""
}

// negotiate returns the context and the options with which to send a request to the attempt's gateway. It asks the node
// for its features only if they matter, and once for each connection.
func (a *attempts) negotiate(ctx context.Context, request proto.Message) (context.Context, []grpc.CallOption, error) {
	g := a.gateway
	bound := &binding{token: a.token, wantsHints: a.key != nil}
	ctx = withBinding(ctx, bound)
	required := requiredFeature(request)
	isLarge := a.client.settings.compression && proto.Size(request) >= compressedMinBytes
	if required == "" && !isLarge {
		return ctx, nil, nil
	}
	known, err := g.currentFeatures(ctx, bound)
	if err != nil {
		return ctx, nil, err
	}
	bound.pinned, bound.connection = true, known.connection
	switch {
	case required != "" && !slices.Contains(known.names, required):
		return ctx, nil, unsupported(a.method, g)
	case isLarge && slices.Contains(known.names, "gzip"):
		return ctx, []grpc.CallOption{grpc.UseCompressor(gzip.Name)}, nil
	}
	return ctx, nil, nil
}

// currentFeatures asks the node, unless it has answered on the current connection. The context must have the binding.
func (g *gateway) currentFeatures(ctx context.Context, bound *binding) (*features, error) {
	known := g.features.Load()
	if known == nil || known.connection != g.connections.Load() || g.conn.GetState() != connectivity.Ready {
		response, err := g.kv.Gateways(ctx, &pb.GatewaysRequest{})
		if err != nil {
			return nil, err
		}
		known = &features{bound.connection, response.Features}
		g.features.Store(known)
	}
	return known, nil
}

func unsupported(method string, g *gateway) *Error {
	return &Error{
		Message:  "the node at " + g.address + " runs a release that does not support this " + method + " request",
		Hint:     "upgrade the nodes",
		Gateway:  g.address,
		kind:     ErrUnsupported,
		fromNode: true,
	}
}
