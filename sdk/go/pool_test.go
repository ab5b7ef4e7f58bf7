package nodenomad

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

func TestHostNameIsResolvedAgainForEachConnection(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		var resolved atomic.Value
		resolved.Store(nodeA)
		dialer := grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			if address != "node.invalid:1" {
				t.Errorf("the dialer got %s instead of the name", address)
			}
			return f.dial(ctx, resolved.Load().(string))
		})
		client, err := Connect(t.Context(), Config{Gateways: []string{"node.invalid:1"}}, WithDialOptions(dialer))
		succeeds(t, err)
		defer client.Close()
		f.stop(nodeA)
		time.AfterFunc(10*time.Second, func() { resolved.Store(nodeB) })
		began := time.Now()
		succeeds(t, get(t, client))
		equal(t, time.Since(began) < 13*time.Second, true)
	})
}

// Go reads the proxy variables once. Only this test makes it do so, because the others have their own dialer.
func TestLoopbackAddressBypassesTheProxy(t *testing.T) {
	listen := func() net.Listener {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		succeeds(t, err)
		t.Cleanup(func() { listener.Close() })
		return listener
	}
	t.Setenv("HTTPS_PROXY", "http://"+listen().Addr().String())
	t.Setenv("NO_PROXY", "none.invalid")
	server := grpc.NewServer()
	pb.RegisterKvServer(server, fakeNode{cluster: &fakeCluster{}, address: nodeA})
	listener := listen()
	go server.Serve(listener)
	defer server.Stop()
	client, err := Connect(t.Context(), Config{Gateways: []string{listener.Addr().String()}})
	succeeds(t, err)
	client.Close()
}

func TestGatewayWithoutQuorumIsAvoidedForAWhile(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		p := f.connect([]string{nodeA, nodeB}).pool
		synctest.Wait()
		isolated := p.pickPreferring(nodeA, nil)
		p.record(isolated, &Error{Reason: "no_quorum", fromNode: true}, false)
		other := p.pickPreferring(nodeA, nil)
		equal(t, other.address, nodeB)
		equal(t, p.pick(other).address, nodeA)
		time.Sleep(noQuorumPause)
		equal(t, p.pickPreferring(nodeA, nil).address, nodeA)
	})
}
