// Multiplexing: small calls share one lasting Kv.Multiplex stream per gateway, which costs much less than an RPC each.
//
// The first call opens the stream in the background. Calls stay unary until the response headers arrive, because a node
// of release 0.5.0 or a buffering proxy would hold them. The stream numbers its calls in the order of sending, and each
// result names its call. No call waits for a timer, for the stream to open, or for another call's result.
//
// The stream carries only first attempts, so each call keeps its own retry loop, write ID, deadline and hooks.
//
// These tests in multiplex_test.go guard the rules:
//   - After a response with `last`, the calls without a result were not executed, and continue as unary calls:
//     TestCallsAfterTheLastResponseGoUnaryWithoutDoubt.
//   - After any other end, each sent write is in doubt: TestBrokenStreamRetriesUnansweredWritesWithTheirIDs.
//   - Flow control never blocks a caller: TestCallsQueueBehindAFrozenNodeAndKeepTheirCancellation.
//   - A stalled shard cannot fill the stream for other shards: TestUnansweredCallsAreBoundedEvenIfAbandoned.
//   - A call is sent with its own token: TestReplacedTokenGetsANewStream.
//   - Each call gets its own result, and is executed once: TestRandomStreamEndsNeverMixUpOrRepeatCalls.

package nodenomad

import (
	"context"
	"io"
	"runtime"
	"slices"
	"strconv"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

const (
	// Together, these keep a request below the node's limit of 1 MiB.
	requestMaxCalls    = 128
	sharedCallMaxBytes = 7 << 10
	// A node stops reading a stream at 1,024 pending calls. Calls beyond this number are unary.
	unansweredMax = 512
	// lateLimit is how long a stream may delay its headers, or a result after the call's deadline.
	lateLimit = 2 * time.Second
	// openingInterval is the least time between two streams to a gateway, so that failures do not double each call.
	openingInterval = time.Second
	// refusalPause is how long calls are unary after a node or proxy has shown that it does not support the stream.
	refusalPause = time.Minute
)

var errNoResult = status.Error(codes.Unavailable, "the stream has no result for this call")

// multiplexer is the state of one gateway's streams.
type multiplexer struct {
	// mu also guards the gateway's streams and their calls.
	mu sync.Mutex
	// current is the stream that takes new calls, or will once it is open. It can be nil.
	current     *callStream
	nextOpening time.Time
}

type callStream struct {
	*multiplexer
	token  string
	cancel context.CancelFunc
	// wake starts a round of sendQueue.
	wake chan struct{}
	// rpc is nil until the response headers have arrived.
	rpc grpc.BidiStreamingClient[pb.MultiplexRequest, pb.MultiplexResponse]
	// sending is set while a goroutine uses the sending side of rpc.
	sending   bool
	queue     []*sharedCall
	nextIndex uint32
	// unanswered has the calls that were sent, by index. An abandoned call stays, because it still occupies the node.
	unanswered map[uint32]*sharedCall
}

type sharedCall struct {
	// request is nil once the call has left the queue for the node.
	request  proto.Message
	deadline time.Time
	done     chan outcome
	// overdue is nil unless the caller has abandoned the call.
	overdue *time.Timer
}

// outcome is the end of a shared call. The zero value means that nothing was executed, and that the call must be unary.
type outcome struct {
	response proto.Message
	err      error
	sent     bool
}

// canShare reports whether the current attempt can use the stream, which has no metadata of a caller but the token.
func (a *attempts) canShare(ctx context.Context, request proto.Message) bool {
	switch request.(type) {
	case *pb.GetRequest, *pb.PutRequest, *pb.DeleteRequest, *pb.IncrRequest, *pb.TxnRequest, *pb.SnapshotRequest:
	default:
		return false
	}
	if a.count > 1 || !a.client.settings.multiplexes() || proto.Size(request) > sharedCallMaxBytes {
		return false
	}
	_, hasMetadata := metadata.FromOutgoingContext(ctx)
	return !hasMetadata
}

// share makes the attempt on the gateway's stream, if that is possible without waiting.
func (a *attempts) share(ctx context.Context, request proto.Message) outcome {
	m := &a.gateway.multiplexer
	m.mu.Lock()
	s := a.openStream()
	if s == nil || len(s.queue)+len(s.unanswered) >= unansweredMax {
		m.mu.Unlock()
		return outcome{}
	}
	call := &sharedCall{request: request, done: make(chan outcome, 1)}
	call.deadline, _ = ctx.Deadline()
	s.submit(call)
	m.mu.Unlock()
	select {
	case end := <-call.done:
		return end
	case <-ctx.Done():
		return s.abandon(call, status.FromContextError(ctx.Err()).Err())
	}
}

// openStream returns the open stream for the attempt's token, or nil. It starts opening one if that is due. The caller
// holds the lock.
func (a *attempts) openStream() *callStream {
	m := &a.gateway.multiplexer
	if s := m.current; s != nil && s.token == a.token {
		if s.rpc == nil {
			return nil
		}
		return s
	}
	// An attempt that began just before the token was replaced must not bring the old token back.
	if a.token != a.client.pool.config.Load().Token {
		return nil
	}
	m.current.retire()
	if now := time.Now(); !now.Before(m.nextOpening) {
		bound := &binding{token: a.token, wantsHints: a.client.settings.discovery}
		ctx, cancel := context.WithCancel(withBinding(context.Background(), bound))
		m.current = &callStream{
			multiplexer: m, token: a.token, cancel: cancel,
			wake: make(chan struct{}, 1), unanswered: map[uint32]*sharedCall{},
		}
		m.nextOpening = now.Add(openingInterval)
		go m.current.run(ctx, a.gateway.kv, &a.client.leaders)
	}
	return nil
}

// submit sends or queues a call. The caller holds the lock.
//
// Sending blocks while flow control holds back earlier requests. That is impossible if the node has answered them all,
// so only then does a caller send from its own goroutine.
func (s *callStream) submit(call *sharedCall) {
	if s.queue = append(s.queue, call); len(s.queue) == 1 && len(s.unanswered) == 0 && !s.sending {
		s.sendRequest()
	} else {
		// A caller that gives up can change its request while the stream is encoding it.
		call.request = proto.Clone(call.request)
	}
	if len(s.queue) > 0 || s.current != s {
		s.wakeSender()
	}
}

func (s *callStream) wakeSender() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// sendRequest sends the oldest calls of the queue. The caller holds the lock, which is released during the send.
func (s *callStream) sendRequest() {
	request := &pb.MultiplexRequest{Calls: make([]*pb.SingleCall, min(len(s.queue), requestMaxCalls))}
	for i := range request.Calls {
		call := s.queue[i]
		request.Calls[i], call.request = singleCall(call.request, time.Until(call.deadline)), nil
		s.unanswered[s.nextIndex] = call
		s.nextIndex++
	}
	s.queue = slices.Delete(s.queue, 0, len(request.Calls))
	s.sending = true
	s.mu.Unlock()
	// A failure ends the stream, and so reaches the calls through run.
	_ = s.rpc.Send(request)
	s.mu.Lock()
	s.sending = false
}

// sendQueue sends the calls that their callers cannot send, and half-closes the stream once it is retired.
func (s *callStream) sendQueue(ctx context.Context) {
	for retired := false; !retired; {
		select {
		case <-s.wake:
		case <-ctx.Done():
			return
		}
		// The callers that one response has woken can then share one request.
		runtime.Gosched()
		s.mu.Lock()
		for !s.sending && len(s.queue) > 0 {
			s.sendRequest()
		}
		retired = !s.sending && s.current != s
		s.mu.Unlock()
	}
	_ = s.rpc.CloseSend()
}

// abandon ends the wait for a call. It never cancels the stream, because other calls depend on it.
func (s *callStream) abandon(call *sharedCall, err error) outcome {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(call.done) > 0 {
		return <-call.done
	}
	if i := slices.Index(s.queue, call); i >= 0 {
		s.queue = slices.Delete(s.queue, i, i+1)
		return outcome{err: err}
	}
	// A node answers each call by its deadline. A stream that does not is stuck, although its connection may work.
	call.overdue = time.AfterFunc(time.Until(call.deadline)+lateLimit, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.retire()
	})
	return outcome{err: err, sent: true}
}

// retire lets a stream finish its calls, and gives it no more. The caller holds the lock.
func (s *callStream) retire() {
	if s != nil && s.current == s {
		s.current = nil
		s.wakeSender()
		// A stuck stream ignores the half-close. No caller waits longer than this.
		time.AfterFunc(attemptTimeoutMax, s.cancel)
	}
}

// run opens the stream and delivers its results. Closing the gateway's connection ends it.
func (s *callStream) run(ctx context.Context, kv services, leaders *leaders) {
	defer s.cancel()
	err := s.open(ctx, kv)
	for err == nil {
		var response *pb.MultiplexResponse
		if response, err = s.rpc.Recv(); err != nil {
			break
		}
		for _, hint := range response.Leaders {
			leaders.learn(hint)
		}
		if s.deliver(response.Results); response.Last {
			break
		}
	}
	s.end(err)
}

func (s *callStream) open(ctx context.Context, kv services) error {
	// The stream has no deadline, and the node would otherwise limit each call to 10 s.
	limit := strconv.FormatInt(attemptTimeoutMax.Milliseconds(), 10)
	rpc, err := kv.Multiplex(metadata.AppendToOutgoingContext(ctx, "nomad-timeout-ms", limit))
	if err != nil {
		return err
	}
	// The connection is ready by now, so a slow handshake does not count.
	late := time.AfterFunc(lateLimit, s.cancel)
	headers, _ := rpc.Header()
	if !late.Stop() {
		return status.Error(codes.Unimplemented, "the stream has no response headers")
	}
	if headers == nil {
		_, err := rpc.Recv()
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.rpc = rpc
	go s.sendQueue(ctx)
	return nil
}

func (s *callStream) deliver(results []*pb.SingleResult) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, result := range results {
		if call := s.unanswered[result.Index]; call != nil {
			delete(s.unanswered, result.Index)
			call.finish(outcomeOf(result))
		}
	}
}

// end finishes the remaining calls. The error is nil after a response with `last`.
func (s *callStream) end(err error) {
	var rest outcome
	if err == io.EOF {
		rest = outcome{err: errNoResult, sent: true}
	} else if err != nil {
		// This drops a node's error object, whose outcome is that of the stream and proves nothing about a call.
		rest = outcome{err: status.Error(status.Code(err), status.Convert(err).Message()), sent: true}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.current == s {
		s.current = nil
	}
	if code := status.Code(err); code == codes.Unimplemented || code == codes.PermissionDenied {
		s.nextOpening = time.Now().Add(refusalPause)
	}
	for _, call := range s.unanswered {
		call.finish(rest)
	}
	for _, call := range s.queue {
		call.finish(outcome{})
	}
	s.unanswered, s.queue = nil, nil
}

func (call *sharedCall) finish(end outcome) {
	if call.overdue != nil {
		call.overdue.Stop()
	}
	call.done <- end
}

func singleCall(request proto.Message, remaining time.Duration) *pb.SingleCall {
	// This leaves the node time to report why a call has not finished. A node does the same with a gRPC deadline.
	timeout := remaining - min(100*time.Millisecond, remaining/10)
	call := &pb.SingleCall{TimeoutMs: uint32(max(1, timeout.Milliseconds()))}
	switch r := request.(type) {
	case *pb.GetRequest:
		call.Request = &pb.SingleCall_Get{Get: r}
	case *pb.PutRequest:
		call.Request = &pb.SingleCall_Put{Put: r}
	case *pb.DeleteRequest:
		call.Request = &pb.SingleCall_Delete{Delete: r}
	case *pb.IncrRequest:
		call.Request = &pb.SingleCall_Incr{Incr: r}
	case *pb.TxnRequest:
		call.Request = &pb.SingleCall_Txn{Txn: r}
	case *pb.SnapshotRequest:
		call.Request = &pb.SingleCall_Snapshot{Snapshot: r}
	}
	return call
}

func outcomeOf(result *pb.SingleResult) outcome {
	end := outcome{sent: true}
	switch r := result.Result.(type) {
	case *pb.SingleResult_Get:
		end.response = r.Get
	case *pb.SingleResult_Put:
		end.response = r.Put
	case *pb.SingleResult_Delete:
		end.response = r.Delete
	case *pb.SingleResult_Incr:
		end.response = r.Incr
	case *pb.SingleResult_Txn:
		end.response = r.Txn
	case *pb.SingleResult_Snapshot:
		end.response = r.Snapshot
	case *pb.SingleResult_Error:
		end.err = statusOf(codes.Code(result.Status), r.Error)
	}
	return end
}

// statusOf returns the error that a unary call would have got.
func statusOf(code codes.Code, report *pb.Error) error {
	withReport, err := status.New(code, report.Error).WithDetails(report)
	if err != nil {
		return err
	}
	return withReport.Err()
}
