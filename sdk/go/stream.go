// Server streams that resume at another gateway after a failure.

package nodenomad

import (
	"context"
	"errors"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

var (
	errStalled    = status.Error(codes.DeadlineExceeded, "the stream has stalled")
	errEndedEarly = status.Error(codes.Unavailable, "the stream has ended early")
)

// stream describes a resumable server stream.
type stream[Message any] struct {
	method string
	// open starts an RPC after the last message that handle has seen.
	open func(context.Context, services) (grpc.ServerStreamingClient[Message], error)
	// handle consumes a message, and returns false to end the stream.
	handle func(*Message) bool
	// position returns a number that increases when handle receives something new.
	position func() uint64
	// heartbeat is the longest pause between the messages of an idle stream. It is 0 for a stream that is never idle.
	heartbeat time.Duration
	// endless marks a stream that the node never completes.
	endless bool
	// once marks a stream that cannot resume after its position has advanced.
	once bool
}

// run delivers the stream's messages. It fails if a broken stream cannot be resumed within the client's timeout.
func (s stream[Message]) run(ctx context.Context, c *Client) error {
	a := attempts{client: c, method: s.method}
	var giveUpAt time.Time
	for {
		if failure := a.begin(ctx); failure != nil {
			return failure
		}
		position := s.position()
		responded, err := s.receive(withBinding(ctx, &binding{token: a.token}), c, a.gateway)
		if err != nil && responded && ctx.Err() != nil {
			// The application has ended a working stream.
			a.end(ctx, nil, true)
			return c.interrupted(ctx, nil)
		}
		advanced := s.position() != position
		if advanced {
			a.failures = 0
		}
		failure := a.end(ctx, err, true)
		switch {
		case failure == nil:
			return nil
		case !failure.retryable || s.once && advanced:
			return failure
		case a.count == 1 || advanced || responded && s.heartbeat > 0:
			giveUpAt = time.Now().Add(c.settings.timeout)
		case !time.Now().Before(giveUpAt) && ctx.Err() == nil:
			return failure
		}
	}
}

// receive runs one RPC to its end.
func (s stream[Message]) receive(ctx context.Context, c *Client, g *gateway) (responded bool, _ error) {
	// The caller's deadline covers the whole stream. It must not reach the node, which would apply it to each step and
	// accepts at most a minute.
	rpcCtx, cancel := context.WithCancelCause(context.WithoutCancel(ctx))
	defer cancel(nil)
	defer context.AfterFunc(ctx, func() { cancel(nil) })()
	watchdog := time.AfterFunc(c.settings.attemptTimeout, func() { cancel(errStalled) })
	defer watchdog.Stop()

	messages, err := s.open(rpcCtx, g.kv)
	for err == nil {
		var message *Message
		if message, err = messages.Recv(); err != nil {
			break
		}
		// The time that the application spends on a message is not the gateway's fault.
		watchdog.Stop()
		g.recordResponse()
		responded = true
		if !s.handle(message) {
			return responded, nil
		}
		watchdog.Reset(s.heartbeat + c.settings.attemptTimeout)
	}
	switch {
	case err == io.EOF && s.endless:
		return responded, errEndedEarly
	case err == io.EOF:
		return responded, nil
	case errors.Is(context.Cause(rpcCtx), errStalled):
		return responded, errStalled
	}
	return responded, err
}
