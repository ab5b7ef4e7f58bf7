// gRPC credentials that use the client's current configuration, so that a new token or CA needs no new connection.

package nodenomad

import (
	"context"
	"net"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
)

var errReconnected = status.Error(codes.Unavailable, "the connection has changed since the node listed its features")

func transportFor(config *Config) credentials.TransportCredentials {
	if config.TLS == nil {
		return insecure.NewCredentials()
	}
	return credentials.NewTLS(config.TLS)
}

// handshaker secures the connections to one gateway, and counts them.
type handshaker struct {
	credentials.TransportCredentials
	pool    *pool
	gateway *gateway
}

func (h handshaker) ClientHandshake(
	ctx context.Context, authority string, conn net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	h.gateway.connections.Add(1)
	return transportFor(h.pool.config.Load()).ClientHandshake(ctx, authority, conn)
}

func (h handshaker) Clone() credentials.TransportCredentials { return h }

// binding ties the RPCs of one attempt to a token, and optionally to a connection.
type binding struct {
	token      string
	wantsHints bool
	// pinned makes an RPC fail, without being sent, unless it uses the connection with this number.
	pinned     bool
	connection uint64
}

type bindingKey struct{}

func withBinding(ctx context.Context, b *binding) context.Context {
	return context.WithValue(ctx, bindingKey{}, b)
}

// bearer adds the token to each RPC. gRPC calls it after it has chosen the connection, and before it sends anything.
type bearer struct {
	pool    *pool
	gateway *gateway
}

func (b bearer) GetRequestMetadata(ctx context.Context, _ ...string) (map[string]string, error) {
	token := b.pool.config.Load().Token
	headers := map[string]string{}
	if bound, ok := ctx.Value(bindingKey{}).(*binding); ok {
		connection := b.gateway.connections.Load()
		if bound.pinned && bound.connection != connection {
			return nil, errReconnected
		}
		token, bound.connection = bound.token, connection
		if bound.wantsHints {
			headers["nomad-leader-hints"] = "1"
		}
	}
	if token != "" {
		headers["authorization"] = "Bearer " + token
	}
	return headers, nil
}

// RequireTransportSecurity leaves that check to Config.checkAddress, which exempts loopback addresses.
func (bearer) RequireTransportSecurity() bool { return false }
