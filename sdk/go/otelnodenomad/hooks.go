// Package otelnodenomad reports a NodeNomad client's activity to OpenTelemetry.
//
//	hooks, err := otelnodenomad.Hooks(otel.GetTracerProvider(), otel.GetMeterProvider())
//	...
//	client, err := nodenomad.Connect(ctx, config, nodenomad.WithHooks(hooks))
//
// Each operation is a span, with one event per attempt. Keys and values are never recorded. The metrics are:
//
//   - db.client.operation.duration: a histogram of operations including their retries, in seconds.
//   - nodenomad.client.attempts: the number of RPCs, by method, gateway and error.
//   - nodenomad.client.breaker.transitions: how often each gateway's circuit breaker has opened and closed.
package otelnodenomad

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/trace"

	nodenomad "nodenomad.invalid/sdk/go"
)

const scope = "nodenomad.invalid/sdk/go/otelnodenomad"

// ordinaryResults are errors that do not count as failures.
var ordinaryResults = []error{
	nodenomad.ErrNotFound, nodenomad.ErrConditionFailed, nodenomad.ErrAccepted, nodenomad.ErrTaken,
}

// Hooks returns hooks for [nodenomad.WithHooks]. It fails if an instrument cannot be created.
func Hooks(tracers trace.TracerProvider, meters metric.MeterProvider) (nodenomad.Hooks, error) {
	meter := meters.Meter(scope)
	r := recorder{tracer: tracers.Tracer(scope)}
	var errs [3]error
	r.durations, errs[0] = meter.Float64Histogram("db.client.operation.duration",
		metric.WithDescription("Duration of operations, including retries."), metric.WithUnit("s"),
		metric.WithExplicitBucketBoundaries(0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1, 5, 10))
	r.attempts, errs[1] = meter.Int64Counter("nodenomad.client.attempts",
		metric.WithDescription("RPCs, including retries and probes."), metric.WithUnit("{attempt}"))
	r.transitions, errs[2] = meter.Int64Counter("nodenomad.client.breaker.transitions",
		metric.WithDescription("Times that a circuit breaker has opened or closed."), metric.WithUnit("{transition}"))
	if err := errors.Join(errs[:]...); err != nil {
		return nodenomad.Hooks{}, err
	}
	return nodenomad.Hooks{Call: r.call, Attempt: r.attempt, Breaker: r.breaker}, nil
}

type recorder struct {
	tracer      trace.Tracer
	durations   metric.Float64Histogram
	attempts    metric.Int64Counter
	transitions metric.Int64Counter
}

func (r recorder) call(ctx context.Context, operation string) (context.Context, func(error)) {
	attributes := []attribute.KeyValue{
		attribute.String("db.system.name", "nodenomad"),
		attribute.String("db.operation.name", operation),
	}
	began := time.Now()
	ctx, span := r.tracer.Start(ctx, operation, trace.WithSpanKind(trace.SpanKindClient), trace.WithAttributes(attributes...))
	return ctx, func(err error) {
		if err != nil && !slices.ContainsFunc(ordinaryResults, func(result error) bool { return errors.Is(err, result) }) {
			kind := errorType(err)
			attributes = append(attributes, kind)
			span.SetAttributes(kind)
			// The error's message is omitted, because it can contain a key.
			span.SetStatus(codes.Error, kind.Value.AsString())
		}
		r.durations.Record(ctx, time.Since(began).Seconds(), metric.WithAttributes(attributes...))
		span.End()
	}
}

func (r recorder) attempt(ctx context.Context, attempt nodenomad.Attempt) {
	attributes := []attribute.KeyValue{
		attribute.String("rpc.method", attempt.Method),
		attribute.String("nodenomad.gateway", attempt.Gateway),
	}
	if attempt.Err != nil {
		attributes = append(attributes, errorType(attempt.Err))
	}
	r.attempts.Add(ctx, 1, metric.WithAttributes(attributes...))

	attributes = append(attributes, attribute.Int("nodenomad.attempt", attempt.Number))
	if failure, ok := errors.AsType[*nodenomad.Error](attempt.Err); ok && failure.RequestID != "" {
		attributes = append(attributes, attribute.String("nodenomad.request_id", failure.RequestID))
	}
	trace.SpanFromContext(ctx).AddEvent("attempt", trace.WithAttributes(attributes...))
}

func (r recorder) breaker(gateway string, open bool) {
	r.transitions.Add(context.Background(), 1, metric.WithAttributes(
		attribute.String("nodenomad.gateway", gateway), attribute.Bool("nodenomad.breaker.open", open)))
}

// errorType classifies an error with few enough values for a metric's attribute.
func errorType(err error) attribute.KeyValue {
	name := "_OTHER"
	switch failure, ok := errors.AsType[*nodenomad.Error](err); {
	case errors.Is(err, nodenomad.ErrUnknownOutcome):
		name = "unknown_outcome"
	case errors.Is(err, context.Canceled):
		name = "canceled"
	case ok && failure.Code != "":
		name = failure.Code
	case errors.Is(err, nodenomad.ErrUnavailable):
		name = "no_response"
	}
	return attribute.String("error.type", name)
}
