// gRPC credentials that use the client's current configuration, so that a new token or CA needs no new connection.

package nodenomad

import (
	"context"
	"net"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

func transportFor(config *Config) credentials.TransportCredentials {
	if config.TLS == nil {
		return insecure.NewCredentials()
	}
	return credentials.NewTLS(config.TLS)
}

// handshaker secures the connections with the current CA.
type handshaker struct {
	credentials.TransportCredentials
	pool *pool
}

func (h handshaker) ClientHandshake(
	ctx context.Context, authority string, conn net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	return transportFor(h.pool.config.Load()).ClientHandshake(ctx, authority, conn)
}

func (h handshaker) Clone() credentials.TransportCredentials { return h }

// binding ties the RPCs of one attempt to a token.
type binding struct {
	token      string
	wantsHints bool
}

type bindingKey struct{}

func withBinding(ctx context.Context, b *binding) context.Context {
	return context.WithValue(ctx, bindingKey{}, b)
}

// bearer adds the token to each RPC.
type bearer struct {
	pool *pool
}

func (b bearer) GetRequestMetadata(ctx context.Context, _ ...string) (map[string]string, error) {
	token := b.pool.config.Load().Token
	headers := map[string]string{}
	if bound, ok := ctx.Value(bindingKey{}).(*binding); ok {
		token = bound.token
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
