// Hooks for metrics and tracing.

package nodenomad

import (
	"context"
	"slices"
	"time"
)

// Hooks observe a client. Any function can be nil. The client calls them concurrently, and they must neither block nor
// call the client. The package otelnodenomad provides hooks for OpenTelemetry.
type Hooks struct {
	// Call runs at the start of an operation, which is named after its Client method, such as "Put" or "Transact". The
	// operation continues with the returned context, and finally passes its error to end.
	Call func(ctx context.Context, operation string) (_ context.Context, end func(error))
	// Attempt runs after each RPC, including retries, discovery and probes.
	Attempt func(ctx context.Context, attempt Attempt)
	// Breaker runs when a gateway's circuit breaker opens or closes.
	Breaker func(gateway string, open bool)
	// Reload runs when the context file has changed. The error says why the client ignores the new contents, or is nil.
	Reload func(err error)
}

// Attempt describes one finished RPC. Calls that have shared an RPC each report their own attempt.
type Attempt struct {
	// Method is the RPC's name without its service, such as "Put" or "AcquireLock".
	Method string
	// Gateway is the address that the client called.
	Gateway string
	// Number is 1 for the first attempt of a request, and higher for retries.
	Number int
	// Duration is the time until the response, or until the end of a stream.
	Duration time.Duration
	// Err is nil if the RPC succeeded.
	Err error
}

type hookList []Hooks

func (l hookList) call(ctx context.Context, operation string) (context.Context, func(error)) {
	if len(l) == 0 {
		// This function captures nothing, so it needs no allocation.
		return ctx, func(error) {}
	}
	var ends []func(error)
	for _, hooks := range l {
		if hooks.Call != nil {
			var end func(error)
			if ctx, end = hooks.Call(ctx, operation); end != nil {
				ends = append(ends, end)
			}
		}
	}
	return ctx, func(err error) {
		for _, end := range slices.Backward(ends) {
			end(err)
		}
	}
}

func (l hookList) attempt(ctx context.Context, attempt Attempt) {
	for _, hooks := range l {
		if hooks.Attempt != nil {
			hooks.Attempt(ctx, attempt)
		}
	}
}

func (l hookList) breaker(gateway string, open bool) {
	for _, hooks := range l {
		if hooks.Breaker != nil {
			hooks.Breaker(gateway, open)
		}
	}
}

func (l hookList) reload(err error) {
	for _, hooks := range l {
		if hooks.Reload != nil {
			hooks.Reload(err)
		}
	}
}
