// Request batching: concurrent single-key calls to one gateway share a Multiplex RPC.
//
// A few calls go alone and at once. While they are in flight, further calls form a group, which leaves at the next
// response, or when it is full. The group then holds back later calls until its own first response. If no response
// comes, as from a stalled shard, the group leaves after holdLimit, and the unanswered calls no longer count.
//
// A group carries only first attempts, so each call keeps its own retry loop, write ID, deadline and hooks. A group
// accepts no call once it is being sent, so a read never gets a result from before its start. multiplex_test.go guards
// these rules.

package nodenomad

import (
	"context"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

const (
	aloneMax  = 4
	holdLimit = 2 * time.Millisecond
	// Together, these keep a request below the node's limit of 1 MiB.
	groupMaxCalls      = 128
	sharedCallMaxBytes = 7 << 10
	// refusalPause is how long calls go alone after a proxy has refused the method.
	refusalPause = time.Minute
)

var errNoResult = status.Error(codes.Unavailable, "the response has no result for this call")

// multiplexer is the state of one gateway's groups.
type multiplexer struct {
	mu sync.Mutex
	// inFlight counts the calls that hold back others. Each group replaces the counter when it leaves.
	inFlight *int
	filling  *callGroup
	// pausedUntil is the end of a refusalPause.
	pausedUntil time.Time
}

type callGroup struct {
	token string
	calls []*sharedCall
	leave chan struct{}
}

type sharedCall struct {
	request  *pb.SingleCall
	deadline time.Time
	// The group sets claimed to send the call, and the caller sets it to withdraw the call. The first one wins.
	claimed atomic.Bool
	// done takes the first outcome.
	done chan outcome
}

// outcome is the end of a shared call. The zero value means that nothing was executed, and that the call must go alone.
type outcome struct {
	response proto.Message
	err      error
	sent     bool
}

// canShare reports whether the current attempt can join a group, which has no metadata but the token.
func (a *attempts) canShare(ctx context.Context, request proto.Message) bool {
	switch request.(type) {
	case *pb.GetRequest, *pb.PutRequest, *pb.DeleteRequest, *pb.IncrRequest:
	default:
		return false
	}
	if a.count > 1 || !a.client.settings.multiplexes() || proto.Size(request) > sharedCallMaxBytes {
		return false
	}
	_, hasMetadata := metadata.FromOutgoingContext(ctx)
	return !hasMetadata
}

// join adds the attempt to a group, or returns nil if it goes alone. In that case, the caller must release the counter,
// if there is one, after its RPC.
func (a *attempts) join(ctx context.Context, request proto.Message) (_ *sharedCall, counter *int) {
	m := &a.gateway.multiplexer
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case !m.pausedUntil.IsZero() && time.Now().Before(m.pausedUntil):
		return nil, nil
	case m.filling == nil && *m.inFlight < aloneMax:
		*m.inFlight++
		return nil, m.inFlight
	case m.filling == nil:
		m.filling = &callGroup{token: a.token, leave: make(chan struct{}, 1)}
		go a.client.runGroup(a.gateway, m.filling)
	case m.filling.token != a.token:
		return nil, nil
	}
	call := &sharedCall{request: singleCall(request), done: make(chan outcome, 1)}
	call.deadline, _ = ctx.Deadline()
	if m.filling.calls = append(m.filling.calls, call); len(m.filling.calls) == groupMaxCalls {
		signal(m.filling.leave, struct{}{})
		m.filling = nil
	}
	return call, nil
}

func (m *multiplexer) release(counter *int, calls int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	*counter -= calls
	if counter == m.inFlight && m.filling != nil {
		signal(m.filling.leave, struct{}{})
	}
}

func (m *multiplexer) pause() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.pausedUntil = time.Now().Add(refusalPause)
}

// seal closes a group to further calls, and returns the counter that it holds.
func (m *multiplexer) seal(group *callGroup) *int {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.filling == group {
		m.filling = nil
	}
	m.inFlight = new(aloneMax)
	return m.inFlight
}

// wait never cancels the group, because other calls depend on it.
func (call *sharedCall) wait(ctx context.Context) outcome {
	select {
	case result := <-call.done:
		return result
	case <-ctx.Done():
		return outcome{err: status.FromContextError(ctx.Err()).Err(), sent: call.claimed.Swap(true)}
	}
}

func (c *Client) runGroup(g *gateway, group *callGroup) {
	select {
	case <-group.leave:
	case <-time.After(holdLimit):
	}
	counter := g.multiplexer.seal(group)
	release := sync.OnceFunc(func() { g.multiplexer.release(counter, aloneMax) })
	defer release()
	var rest outcome
	if len(group.calls) > 1 {
		rest = c.sendGroup(g, group, release)
	}
	for _, call := range group.calls {
		signal(call.done, rest)
	}
}

// sendGroup delivers results as they arrive, and returns the outcome of the calls that got none.
func (c *Client) sendGroup(g *gateway, group *callGroup, onResponse func()) outcome {
	latest := slices.MaxFunc(group.calls, func(a, b *sharedCall) int { return a.deadline.Compare(b.deadline) })
	bound := &binding{token: group.token, wantsHints: c.settings.discovery}
	ctx, cancel := context.WithDeadline(withBinding(context.Background(), bound), latest.deadline)
	defer cancel()
	// Unlike the generated method, this opens the stream without sending, so a failure proves that nothing was sent.
	stream, err := g.conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, pb.Kv_Multiplex_FullMethodName)
	if err != nil {
		return outcome{}
	}
	calls := slices.DeleteFunc(slices.Clone(group.calls), func(call *sharedCall) bool { return call.claimed.Swap(true) })
	if len(calls) == 0 {
		return outcome{}
	}
	request := &pb.MultiplexRequest{}
	for _, call := range calls {
		call.request.TimeoutMs = nodeTimeoutMs(time.Until(call.deadline))
		request.Calls = append(request.Calls, call.request)
	}
	for err = stream.SendMsg(request); err == nil; {
		var response pb.MultiplexResponse
		if err = stream.RecvMsg(&response); err != nil {
			break
		}
		for _, hint := range response.Leaders {
			c.leaders.learn(hint)
		}
		for _, result := range response.Results {
			if result.Index < uint32(len(calls)) {
				call := calls[result.Index]
				signal(call.done, outcomeOf(call.request, result))
			}
		}
		onResponse()
	}
	if err == io.EOF {
		err = errNoResult
	}
	if status.Code(err) == codes.Unimplemented {
		g.multiplexer.pause()
	}
	return outcome{err: err, sent: true}
}

// nodeTimeoutMs leaves the node time to report why a call has not finished. A node does the same with a gRPC deadline.
func nodeTimeoutMs(remaining time.Duration) uint32 {
	return uint32(max(1, (remaining - min(100*time.Millisecond, remaining/10)).Milliseconds()))
}

// singleCall copies the request, which its caller can change after giving up.
func singleCall(request proto.Message) *pb.SingleCall {
	call := &pb.SingleCall{}
	switch r := proto.Clone(request).(type) {
	case *pb.GetRequest:
		call.Request = &pb.SingleCall_Get{Get: r}
	case *pb.PutRequest:
		call.Request = &pb.SingleCall_Put{Put: r}
	case *pb.DeleteRequest:
		call.Request = &pb.SingleCall_Delete{Delete: r}
	case *pb.IncrRequest:
		call.Request = &pb.SingleCall_Incr{Incr: r}
	}
	return call
}

func outcomeOf(call *pb.SingleCall, result *pb.SingleResult) outcome {
	end := outcome{sent: true}
	switch {
	case result.GetError() != nil:
		end.err = statusOf(result)
	case call.GetGet() != nil && result.GetGet() != nil:
		end.response = result.GetGet()
	case call.GetPut() != nil && result.GetPut() != nil:
		end.response = result.GetPut()
	case call.GetDelete() != nil && result.GetDelete() != nil:
		end.response = result.GetDelete()
	case call.GetIncr() != nil && result.GetIncr() != nil:
		end.response = result.GetIncr()
	default:
		end.err = errNoResult
	}
	return end
}

// statusOf returns the error that the call would have got alone.
func statusOf(result *pb.SingleResult) error {
	withReport, err := status.New(codes.Code(result.Status), result.GetError().Error).WithDetails(result.GetError())
	if err != nil {
		return err
	}
	return withReport.Err()
}

// signal sends a value unless the channel is full.
func signal[T any](channel chan<- T, value T) {
	select {
	case channel <- value:
	default:
	}
}
