package otelnodenomad

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/metric"
	metricnoop "go.opentelemetry.io/otel/metric/noop"
	"go.opentelemetry.io/otel/trace"
	tracenoop "go.opentelemetry.io/otel/trace/noop"

	nodenomad "nodenomad.invalid/sdk/go"
)

// journal implements just enough of the API to log what the hooks record.
type journal struct {
	tracenoop.Tracer
	tracenoop.Span
	metricnoop.Float64Histogram
	metricnoop.Int64Counter
	lines []string
}

func (j *journal) log(words ...string) { j.lines = append(j.lines, strings.Join(words, " ")) }

func encode(set attribute.Set) string { return set.Encoded(attribute.DefaultEncoder()) }

func (j *journal) Enabled(context.Context) bool { return true }

func (j *journal) Start(ctx context.Context, name string, _ ...trace.SpanStartOption) (context.Context, trace.Span) {
	j.log("start", name)
	return trace.ContextWithSpan(ctx, j), j
}

func (j *journal) AddEvent(name string, _ ...trace.EventOption) { j.log("event", name) }
func (j *journal) SetStatus(code codes.Code, text string)       { j.log(code.String(), text) }
func (j *journal) End(...trace.SpanEndOption)                   { j.log("end") }

func (j *journal) Record(_ context.Context, _ float64, options ...metric.RecordOption) {
	j.log("duration", encode(metric.NewRecordConfig(options).Attributes()))
}

func (j *journal) Add(_ context.Context, _ int64, options ...metric.AddOption) {
	j.log("count", encode(metric.NewAddConfig(options).Attributes()))
}

func TestOperationsBecomeSpansAndMetrics(t *testing.T) {
	j := &journal{}
	r := recorder{tracer: j, durations: j, attempts: j, transitions: j}
	ctx, end := r.call(t.Context(), "Put")
	r.attempt(ctx, nodenomad.Attempt{Method: "Put", Gateway: "a:1", Err: &nodenomad.Error{Code: "busy"}})
	r.breaker("a:1", true)
	end(errors.Join(nodenomad.ErrUnknownOutcome, errors.New("a key")))
	_, end = r.call(t.Context(), "Get")
	end(nodenomad.ErrNotFound)

	want := []string{
		"start Put",
		"count error.type=busy,nodenomad.gateway=a:1,rpc.method=Put",
		"event attempt",
		"count nodenomad.breaker.open=true,nodenomad.gateway=a:1",
		"Error unknown_outcome",
		"duration db.operation.name=Put,db.system.name=nodenomad,error.type=unknown_outcome",
		"end",
		"start Get",
		"duration db.operation.name=Get,db.system.name=nodenomad",
		"end",
	}
	if !slices.Equal(j.lines, want) {
		t.Errorf("the hooks recorded:\n%s", strings.Join(j.lines, "\n"))
	}
}
