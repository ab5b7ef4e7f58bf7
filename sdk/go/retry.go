// Retries of unary calls, and the rules that prevent a write from being applied twice.

package nodenomad

import (
	"cmp"
	"context"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

const (
	backoffMin = 10 * time.Millisecond
	backoffMax = time.Second

	compressedMinBytes = 64 << 10
)

// backoffDelay returns the wait after a number of consecutive failures: between half and all of a doubling limit.
func backoffDelay(failures int) time.Duration {
	limit := min(backoffMin<<min(failures-1, 16), backoffMax)
	return limit/2 + rand.N(limit/2)
}

// rpc is a method expression of services.
type rpc[Request, Response any] func(services, context.Context, Request, ...grpc.CallOption) (Response, error)

// attempts is the retry state of one request.
type attempts struct {
	client  *Client
	method  string
	isWrite bool
	// patient makes each attempt wait for its timeout, even at a silent gateway.
	patient bool
	// detached lets an attempt run to its end after the call's context has ended.
	detached bool
	// keepToken makes the next attempt use the token of the previous one.
	keepToken bool
	// key is not nil if the request goes to the leader of that key.
	key []byte

	token    string
	gateway  *gateway
	began    time.Time
	count    int
	failures int
	// last is the failure to report if the call gives up.
	last *Error
}

// begin waits for the backoff and picks a gateway. It returns an error if the call must end instead.
func (a *attempts) begin(ctx context.Context) *Error {
	c := a.client
	if ctx.Err() != nil || a.last != nil && !c.sleep(ctx, max(backoffDelay(a.failures), a.last.retryAfter)) {
		return c.interrupted(ctx, a.last)
	}
	if a.gateway = c.pool.pickPreferring(cmp.Or(a.sticky(ctx), a.leader()), a.gateway); a.gateway == nil {
		return c.interrupted(ctx, a.last)
	}
	if !a.keepToken {
		a.token = c.pool.config.Load().Token
	}
	if last, ok := ctx.Value(lastGatewayKey{}).(*atomic.Pointer[gateway]); ok {
		last.Store(a.gateway)
	}
	a.began = time.Now()
	a.count++
	return nil
}

// lastGatewayKey is the context key under which the requests of a transaction share their latest gateway.
type lastGatewayKey struct{}

// sticky returns the address of the transaction's gateway for a first attempt, or "".
func (a *attempts) sticky(ctx context.Context) string {
	if last, ok := ctx.Value(lastGatewayKey{}).(*atomic.Pointer[gateway]); ok && a.count == 0 && last.Load() != nil {
		return last.Load().address
	}
	return ""
}

// route makes the request use leader hints, if it has a single key and the client knows the nodes.
func (a *attempts) route(request proto.Message) {
	if a.client.settings.discovery {
		a.key = routingKey(request)
	}
}

// leader returns the address that the next attempt prefers. A retry drops the hint, which may have caused the failure.
func (a *attempts) leader() string {
	switch {
	case a.key == nil:
	case a.count == 0:
		return a.client.leaders.address(a.key)
	case a.count == 1:
		a.client.leaders.forget(a.key)
	}
	return ""
}

// end reports the result of an attempt to the breaker and the hooks, and returns its failure, if any.
func (a *attempts) end(ctx context.Context, err error, sent bool) *Error {
	c := a.client
	attempt := Attempt{Method: a.method, Gateway: a.gateway.address, Number: a.count, Duration: time.Since(a.began)}
	var failure *Error
	if err != nil {
		failure = attemptError(err, a.gateway.address, a.isWrite && sent)
		if !failure.fromNode && ctx.Err() == context.Canceled {
			failure = c.interrupted(ctx, nil).withOutcome(failure.OutcomeUnknown)
		}
		a.reconsider(failure)
		attempt.Err = failure
		c.session.observe(failure.seen)
		a.failures++
		// An earlier failure explains more than an attempt that the end of the call has cut short.
		if a.last == nil || failure.fromNode || ctx.Err() == nil {
			a.last = failure
		}
	}
	if ctx.Err() != context.Canceled {
		// A node that reaches the deadline first may reset the stream, which gRPC reports as Canceled.
		code := status.Code(err)
		c.pool.record(a.gateway, failure, code == codes.DeadlineExceeded || code == codes.Canceled)
	}
	c.settings.hooks.attempt(ctx, attempt)
	return failure
}

// reconsider makes a failure retryable if a new context file can resolve it.
func (a *attempts) reconsider(failure *Error) {
	pool := a.client.pool
	switch {
	case failure.kind == ErrUnauthenticated || failure.kind == ErrForbidden:
		// A node reports a token that is revoked during a call or a stream as a missing permission.
		pool.reload()
		failure.tokenReplaced = a.token != pool.config.Load().Token
		failure.retryable = failure.retryable || failure.tokenReplaced
	case !failure.fromNode && failure.cause == nil:
		pool.reload()
	}
}

// interrupted returns the error of a call whose context has ended or whose client is closed.
func (c *Client) interrupted(ctx context.Context, last *Error) *Error {
	failure := Error{Message: "the call has ended"}
	if last != nil {
		failure = *last
	}
	if failure.cause = ctx.Err(); failure.cause == nil {
		failure.Message, failure.Because, failure.Hint, failure.kind = "the client is closed", nil, "", ErrClosed
	}
	return &failure
}

func (c *Client) withDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, c.settings.timeout)
}

// send makes one attempt at the gateway that begin has picked.
func send[Request proto.Message, Response any](
	ctx context.Context, a *attempts, timeout time.Duration, call rpc[Request, Response], request Request,
) (Response, *Error) {
	attemptCtx := ctx
	if a.detached {
		attemptCtx = context.WithoutCancel(ctx)
	}
	attemptCtx, cancel := context.WithTimeout(attemptCtx, timeout)
	defer cancel()
	if !a.patient {
		a.client.pool.track(a, cancel)
	}
	response, sent, err := transmit(attemptCtx, a, call, request)
	if !a.patient && a.client.pool.untrack(a) && status.Code(err) == codes.Canceled {
		a.patient, err = true, errSilent
	}
	return response, a.end(ctx, err, sent)
}

// transmit sends a request on the gateway's stream or as a unary call, and reports whether it may have left this process.
func transmit[Request proto.Message, Response any](
	ctx context.Context, a *attempts, call rpc[Request, Response], request Request,
) (response Response, sent bool, _ error) {
	if a.canShare(ctx, request) {
		end := a.share(ctx, request)
		if shared, ok := end.response.(Response); ok {
			return shared, true, nil
		}
		if end.sent || end.err != nil {
			return response, end.sent, cmp.Or(end.err, errNoResult)
		}
	}
	ctx = withBinding(ctx, &binding{token: a.token, wantsHints: a.key != nil})
	var options []grpc.CallOption
	if a.client.settings.compression && proto.Size(request) >= compressedMinBytes {
		options = append(options, grpc.UseCompressor(gzip.Name))
	}
	var trailer metadata.MD
	if a.key != nil {
		options = append(options, grpc.Trailer(&trailer))
	}
	// gRPC sets the peer if and only if it has opened a stream. Without one, the request never left this process.
	var to peer.Peer
	response, err := call(a.gateway.kv, ctx, request, append(options, grpc.Peer(&to))...)
	a.client.leaders.learnFrom(trailer)
	return response, to.Addr != nil, err
}

// attemptTimeoutFor returns the time that one gateway gets for a request of a size.
func (c *Client) attemptTimeoutFor(bytes int) time.Duration {
	return min(c.settings.attemptTimeout+time.Duration(bytes>>20)*time.Second, attemptTimeoutMax)
}

// read retries a request that changes nothing.
func read[Request proto.Message, Response any](
	ctx context.Context, c *Client, method string, call rpc[Request, Response], request Request,
) (Response, error) {
	return repeat(ctx, &attempts{client: c, method: method}, c.settings.attemptTimeout, call, request)
}

// repeat retries a request that is idempotent. The outcome of its error covers all attempts.
func repeat[Request proto.Message, Response any](
	ctx context.Context, a *attempts, timeout time.Duration, call rpc[Request, Response], request Request,
) (none Response, _ error) {
	ctx, cancel := a.client.withDeadline(ctx)
	defer cancel()
	a.route(request)
	inDoubt := false
	for {
		if failure := a.begin(ctx); failure != nil {
			return none, failure.withOutcome(inDoubt)
		}
		response, failure := send(ctx, a, timeout, call, request)
		if failure == nil {
			return response, nil
		}
		if inDoubt = inDoubt || failure.OutcomeUnknown; !failure.retryable {
			return none, failure.withOutcome(inDoubt)
		}
	}
}

// writeOnce retries a write that has no ID, but only while no attempt can have been applied. A timeout of 0 selects the
// usual one.
func writeOnce[Request proto.Message, Response any](
	ctx context.Context, c *Client, method string, timeout time.Duration, call rpc[Request, Response], request Request,
) (none Response, _ error) {
	size := proto.Size(request)
	if size > messageMaxBytes {
		return none, tooLarge()
	}
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	a := attempts{client: c, method: method, isWrite: true, patient: true}
	for {
		if failure := a.begin(ctx); failure != nil {
			return none, failure
		}
		response, failure := send(ctx, &a, cmp.Or(timeout, c.attemptTimeoutFor(size)), call, request)
		if failure == nil {
			return response, checkCommitted(response)
		}
		if failure.OutcomeUnknown || !failure.retryable {
			return none, failure
		}
	}
}

func tooLarge() *Error {
	return &Error{Message: "the request is larger than 80 MiB", kind: ErrExhausted}
}

type writeResponse interface{ GetTs() uint64 }

// write is a request that changes data.
type write[Request proto.Message, Response writeResponse] struct {
	method  string
	call    rpc[Request, Response]
	request Request
	// id points to the request's ID field.
	id **pb.WriteId
	// optimistic marks a transaction with a read set. Sending it again cannot resolve a conflict.
	optimistic bool
}

// run retries the write. It takes a new ID only when no attempt with the previous ID can ever be applied.
func (w write[Request, Response]) run(ctx context.Context, c *Client) (none Response, _ error) {
	const idMaxBytes = 64
	size := proto.Size(w.request) + idMaxBytes
	if size > messageMaxBytes {
		return none, tooLarge()
	}
	timeout := c.attemptTimeoutFor(size)
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	a := attempts{client: c, method: w.method, isWrite: true}
	a.route(w.request)
	for {
		if err := c.ensureRecentTimestamp(ctx); err != nil {
			return none, err
		}
		if failure := a.begin(ctx); failure != nil {
			return none, failure.withOutcome(false)
		}
		response, failure := w.resolve(ctx, &a, timeout)
		if failure == nil {
			c.session.observe(Timestamp(response.GetTs()))
			return response, checkCommitted(response)
		}
		again := failure.retryable
		if failure.kind == ErrConflict {
			again = !w.optimistic
		}
		if failure.OutcomeUnknown || !again {
			return none, failure
		}
	}
}

// resolve sends the write under one new ID, and repeats it for as long as it is in doubt. The outcome of the returned
// error covers all these attempts.
func (w write[Request, Response]) resolve(
	ctx context.Context, a *attempts, timeout time.Duration,
) (none Response, _ *Error) {
	ticket := a.client.session.begin()
	defer a.client.session.finish(ticket)
	defer func() { a.keepToken = false }()
	inDoubt, transaction := false, ""
	for {
		*w.id = ticket.id(inDoubt)
		response, failure := send(ctx, a, timeout, w.call, w.request)
		if failure == nil {
			return response, nil
		}
		// The cluster cannot recognize the retry of some writes, and says so.
		undecidable := inDoubt && failure.OutcomeUnknown && !failure.retryable
		if inDoubt = (inDoubt || failure.OutcomeUnknown) && !failure.conclusive; !inDoubt {
			return none, failure.withOutcome(false)
		}
		transaction = cmp.Or(failure.Transaction, transaction)
		// An ID is private to its user. A new token may be another user's, for whom the write would be applied again.
		a.keepToken = true
		if !undecidable && !failure.tokenReplaced {
			failure = a.begin(ctx)
		}
		if failure != nil {
			failure = failure.withOutcome(true)
			failure.Transaction = transaction
			return none, failure
		}
	}
}

// withOutcome returns a copy, because a hook may have kept the original.
func (e Error) withOutcome(unknown bool) *Error {
	e.OutcomeUnknown = unknown
	return &e
}
