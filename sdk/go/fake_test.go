// A scripted cluster that serves real gRPC over in-memory connections. Tests run on the fake clock of synctest.

package nodenomad

import (
	"context"
	"errors"
	"net"
	"reflect"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

const nodeA, nodeB = "127.0.0.1:1", "127.0.0.1:2"

// fakeCluster answers at every address with the same handlers.
type fakeCluster struct {
	t *testing.T

	get       func(context.Context, *pb.GetRequest) (*pb.GetResponse, error)
	txn       func(context.Context, *pb.TxnRequest) (*pb.TxnResponse, error)
	put       func(context.Context, *pb.PutRequest) (*pb.PutResponse, error)
	multiplex func(pb.Kv_MultiplexServer) error
	graph     func(*pb.GraphWriteRequest) (*pb.GraphWriteResponse, error)
	rows      func(*pb.RangeRequest, grpc.ServerStreamingServer[pb.RangeResponse]) error
	query     func(*pb.QueryRequest, grpc.ServerStreamingServer[pb.QueryResponse]) error
	changes   func(*pb.ChangesRequest, grpc.ServerStreamingServer[pb.ChangesResponse]) error
	// These take effect when a node starts.
	serverOptions []grpc.ServerOption
	register      func(grpc.ServiceRegistrar)
	// ping can delay the response to a liveness probe.
	ping func(ctx context.Context, address string)

	mu      sync.Mutex
	servers map[string]fakeServer
	members []string
	hanging string
	// token, if not empty, is the only token that Gateways and Get accept.
	token     string
	snapshots uint64
	// partial makes a first read choose a partial snapshot that cannot be extended.
	partial bool
	// got is what a snapshot returns for the key "k", if it is asked to read that key.
	got      *pb.GetResponse
	attempts []Attempt
	breakers []bool
}

type fakeServer struct {
	*grpc.Server
	listener *bufconn.Listener
}

func withCluster(t *testing.T, test func(*testing.T, *fakeCluster)) {
	synctest.Test(t, func(t *testing.T) {
		f := &fakeCluster{t: t, servers: map[string]fakeServer{}}
		f.get = func(context.Context, *pb.GetRequest) (*pb.GetResponse, error) {
			return &pb.GetResponse{Row: &pb.Row{}}, nil
		}
		f.start(nodeA)
		f.start(nodeB)
		test(t, f)
	})
}

func (f *fakeCluster) locked(action func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	action()
}

func (f *fakeCluster) start(address string) {
	options := append([]grpc.ServerOption{grpc.WaitForHandlers(true)}, f.serverOptions...)
	server := fakeServer{grpc.NewServer(options...), bufconn.Listen(1 << 16)}
	pb.RegisterKvServer(server, fakeNode{cluster: f, address: address})
	healthpb.RegisterHealthServer(server, fakeHealth{node: fakeNode{cluster: f, address: address}})
	if f.register != nil {
		f.register(server)
	}
	go server.Serve(server.listener)
	f.locked(func() { f.servers[address] = server })
	f.t.Cleanup(server.Stop)
}

func (f *fakeCluster) stop(address string) {
	var server fakeServer
	f.locked(func() { server = f.servers[address]; delete(f.servers, address) })
	server.Stop()
	synctest.Wait()
}

func (f *fakeCluster) restart(addresses ...string) {
	for _, address := range addresses {
		f.stop(address)
		f.start(address)
	}
}

// serve restarts the nodes with a handler for all unary methods except Gateways, Snapshot and the health check, and one
// for all streams.
func (f *fakeCluster) serve(
	unary func(ctx context.Context, request any) (proto.Message, error), stream func(grpc.ServerStream) error,
) {
	f.register = func(server grpc.ServiceRegistrar) {
		pb.RegisterCollectionsServer(server, pb.UnimplementedCollectionsServer{})
		pb.RegisterCoordinationServer(server, pb.UnimplementedCoordinationServer{})
		pb.RegisterPubSubServer(server, pb.UnimplementedPubSubServer{})
	}
	f.serverOptions = []grpc.ServerOption{
		grpc.UnaryInterceptor(func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			switch request.(type) {
			case *pb.GatewaysRequest, *pb.SnapshotRequest, *healthpb.HealthCheckRequest:
				return next(ctx, request)
			}
			return unary(ctx, request)
		}),
		grpc.StreamInterceptor(func(_ any, out grpc.ServerStream, _ *grpc.StreamServerInfo, _ grpc.StreamHandler) error {
			return stream(out)
		}),
	}
	f.restart(nodeA, nodeB)
}

func (f *fakeCluster) authenticate(ctx context.Context) (err error) {
	f.locked(func() {
		if f.token != "" && tokenOf(ctx) != f.token {
			err = errRevoked
		}
	})
	return err
}

func tokenOf(ctx context.Context) string {
	return strings.TrimPrefix(strings.Join(metadata.ValueFromIncomingContext(ctx, "authorization"), ""), "Bearer ")
}

func (f *fakeCluster) dial(ctx context.Context, address string) (net.Conn, error) {
	var listener *bufconn.Listener
	f.locked(func() { listener = f.servers[address].listener })
	if listener == nil {
		return nil, errors.New("connection refused")
	}
	return listener.DialContext(ctx)
}

func (f *fakeCluster) tryConnect(config Config, options ...Option) (*Client, error) {
	hooks := Hooks{
		Attempt: func(_ context.Context, a Attempt) { f.locked(func() { f.attempts = append(f.attempts, a) }) },
		Breaker: func(_ string, open bool) { f.locked(func() { f.breakers = append(f.breakers, open) }) },
	}
	options = append(options, WithHooks(hooks), WithDialOptions(grpc.WithContextDialer(f.dial)))
	return Connect(f.t.Context(), config, options...)
}

func (f *fakeCluster) connect(gateways []string, options ...Option) *Client {
	client, err := f.tryConnect(Config{Gateways: gateways, Token: "secret"}, options...)
	succeeds(f.t, err)
	f.t.Cleanup(func() { client.Close() })
	synctest.Wait()
	return client
}

func (f *fakeCluster) client(options ...Option) *Client {
	return f.connect([]string{nodeA, nodeB}, options...)
}

// count returns the number of attempts of a method, at one gateway or, if that is empty, at all.
func (f *fakeCluster) count(method, gateway string) (count int) {
	f.locked(func() {
		for _, a := range f.attempts {
			if a.Method == method && (gateway == "" || a.Gateway == gateway) {
				count++
			}
		}
	})
	return count
}

func (f *fakeCluster) transitions() (opened []bool) {
	synctest.Wait()
	f.locked(func() { opened = f.breakers })
	return opened
}

// scriptTxns makes successive commits fail with the given errors and then succeed. It returns the log of requests.
func (f *fakeCluster) scriptTxns(failures ...error) *[]*pb.TxnRequest {
	var requests []*pb.TxnRequest
	f.txn = func(_ context.Context, request *pb.TxnRequest) (_ *pb.TxnResponse, err error) {
		f.locked(func() {
			if requests = append(requests, request); len(requests) <= len(failures) {
				err = failures[len(requests)-1]
			}
		})
		return &pb.TxnResponse{Done: true, Ts: 7}, err
	}
	return &requests
}

type fakeNode struct {
	pb.UnimplementedKvServer
	cluster *fakeCluster
	address string
}

func (n fakeNode) blockIfHanging(ctx context.Context) error {
	var hanging bool
	n.cluster.locked(func() { hanging = n.cluster.hanging == n.address })
	if hanging {
		<-ctx.Done()
	}
	return ctx.Err()
}

func (n fakeNode) Gateways(ctx context.Context, _ *pb.GatewaysRequest) (*pb.GatewaysResponse, error) {
	if err := n.cluster.authenticate(ctx); err != nil {
		return nil, err
	}
	response := &pb.GatewaysResponse{ClusterId: "fake", Seen: uint64(time.Now().UnixMilli()) << 16}
	n.cluster.locked(func() {
		for _, address := range n.cluster.members {
			response.Gateways = append(response.Gateways, &pb.Gateway{Node: "n" + address, Address: address})
		}
	})
	return response, n.blockIfHanging(ctx)
}

func (n fakeNode) Snapshot(_ context.Context, request *pb.SnapshotRequest) (response *pb.SnapshotResponse, _ error) {
	n.cluster.locked(func() {
		n.cluster.snapshots++
		response = &pb.SnapshotResponse{At: n.cluster.snapshots}
		// A turn comes with the second request.
		if response.Queued = string(request.Ticket) == "issued"; response.Queued {
			response.At, response.Ticket = 0, []byte("queued")
		} else if request.Client != 0 {
			response.Ticket = append(request.Ticket, " granted"...)
		}
		response.Partial = n.cluster.partial && len(request.Reading) > 0 && request.Extend == 0
		if string(request.Get) == "k" {
			response.Got = n.cluster.got
		}
	})
	return response, nil
}

func (n fakeNode) Get(ctx context.Context, request *pb.GetRequest) (*pb.GetResponse, error) {
	if err := n.blockIfHanging(ctx); err != nil {
		return nil, err
	}
	if err := n.cluster.authenticate(ctx); err != nil {
		return nil, err
	}
	return n.cluster.get(ctx, request)
}

func (n fakeNode) Put(ctx context.Context, request *pb.PutRequest) (*pb.PutResponse, error) {
	return n.cluster.put(ctx, request)
}

func (n fakeNode) Multiplex(stream pb.Kv_MultiplexServer) error {
	return n.cluster.multiplex(stream)
}

func (n fakeNode) Txn(ctx context.Context, request *pb.TxnRequest) (*pb.TxnResponse, error) {
	return n.cluster.txn(ctx, request)
}

func (n fakeNode) GraphWrite(_ context.Context, request *pb.GraphWriteRequest) (*pb.GraphWriteResponse, error) {
	return n.cluster.graph(request)
}

func (n fakeNode) Range(request *pb.RangeRequest, out grpc.ServerStreamingServer[pb.RangeResponse]) error {
	return n.cluster.rows(request, out)
}

func (n fakeNode) Query(request *pb.QueryRequest, out grpc.ServerStreamingServer[pb.QueryResponse]) error {
	return n.cluster.query(request, out)
}

func (n fakeNode) Changes(request *pb.ChangesRequest, out grpc.ServerStreamingServer[pb.ChangesResponse]) error {
	return n.cluster.changes(request, out)
}

type fakeHealth struct {
	healthpb.UnimplementedHealthServer
	node fakeNode
}

func (h fakeHealth) Check(ctx context.Context, _ *healthpb.HealthCheckRequest) (*healthpb.HealthCheckResponse, error) {
	if ping := h.node.cluster.ping; ping != nil {
		ping(ctx, h.node.address)
	}
	return &healthpb.HealthCheckResponse{}, h.node.blockIfHanging(ctx)
}

func nodeError(code codes.Code, detail *pb.Error) error {
	s, err := status.New(code, detail.Code).WithDetails(detail)
	if err != nil {
		panic(err)
	}
	return s.Err()
}

const unchanged = pb.Outcome_OUTCOME_NOTHING_CHANGED

var (
	errProxy     = status.Error(codes.Unavailable, "upstream connection reset")
	errBusy      = nodeError(codes.Unavailable, &pb.Error{Code: "busy", Outcome: unchanged, Retryable: true})
	errAborted   = nodeError(codes.Unavailable, &pb.Error{Outcome: unchanged, Retryable: true, Conclusive: true})
	errDenied    = nodeError(codes.PermissionDenied, &pb.Error{Code: "forbidden", Outcome: unchanged})
	errExpired   = nodeError(codes.OutOfRange, &pb.Error{Code: "too_old", Outcome: unchanged})
	errContended = nodeError(codes.Aborted, &pb.Error{Code: "conflict", Outcome: unchanged})
	errRevoked   = nodeError(codes.Unauthenticated, &pb.Error{Code: "unauthenticated", Outcome: unchanged})
	errUndecided = nodeError(codes.Unknown, &pb.Error{Outcome: pb.Outcome_OUTCOME_UNKNOWN, Transaction: "t1"})
)

func succeeds(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func failsWith(t *testing.T, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Fatalf("got the error %v, want %v", err, want)
	}
}

func equal[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %+v, want %+v", got, want)
	}
}
