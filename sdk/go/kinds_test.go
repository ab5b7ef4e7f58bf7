// Every kind of key and write: collections, accepted writes, schemas, and the writes that have no ID.

package nodenomad

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

// script answers successive unary requests with the given responses or errors. It returns the log of requests.
func (f *fakeCluster) script(results ...any) *[]any {
	var requests []any
	f.serve(func(_ context.Context, request any) (proto.Message, error) {
		var result any = errDenied
		f.locked(func() {
			if requests = append(requests, request); len(requests) <= len(results) {
				result = results[len(requests)-1]
			}
		})
		if err, ok := result.(error); ok {
			return nil, err
		}
		return result.(proto.Message), nil
	}, nil)
	return &requests
}

func TestAcceptedWriteReturnsAtOnceAndIsNotMistakenForAFailure(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		requests := f.script(&pb.PutResponse{Done: true, AcceptedCopies: 2}, &pb.DeleteResponse{Done: true, AcceptedCopies: 2},
			&pb.IncrResponse{AcceptedCopies: 2}, &pb.ExpireResponse{AcceptedCopies: 2}, &pb.CollectionUpdateResponse{AcceptedCopies: 2})
		client := f.client()
		for _, err := range []error{
			errorOf(client.Put(t.Context(), "k", nil)),
			errorOf(client.Delete(t.Context(), "k")),
			errorOf(client.Incr(t.Context(), "k", 1)),
			errorOf(client.Expire(t.Context(), "k", TTL(time.Second))),
			errorOf(client.Set("k").Add(t.Context(), "m")),
		} {
			equal[error](t, err, &AcceptedError{2})
			failsWith(t, err, ErrAccepted)
			failsWith(t, err, ErrUnknownOutcome)
		}
		for _, request := range (*requests)[:3] {
			equal(t, request.(interface{ GetAllowAccepted() bool }).GetAllowAccepted(), true)
		}
	})
}

func errorOf[T any](_ T, err error) error { return err }

func TestRetryThatCannotBeRecognizedEndsTheWrite(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		requests := f.script(errProxy, errUndecided)
		failsWith(t, errorOf(f.client().Incr(t.Context(), "k", 1)), ErrUnknownOutcome)
		equal(t, len(*requests), 2)
	})
}

func TestWriteWithoutAnIDIsRepeatedOnlyIfNothingChanged(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		requests := f.script(errBusy, errProxy, errBusy, errProxy, errBusy, errProxy)
		client := f.client()
		failsWith(t, errorOf(client.Publish(t.Context(), "c", nil)), ErrUnknownOutcome)
		failsWith(t, errorOf(client.Persist(t.Context(), "k")), ErrUnknownOutcome)
		failsWith(t, errorOf(client.DeletePrefix(t.Context(), "k")), ErrUnknownOutcome)
		failsWith(t, errorOf(client.Expire(t.Context(), "k", 0)), ErrInvalid)
		equal(t, len(*requests), 6)
	})
}

func TestSchemaErrorsHaveDistinctTypes(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		refusal := func(reason string) error {
			return nodeError(codes.InvalidArgument, &pb.Error{Code: "invalid", Outcome: unchanged, Reason: reason, Schema: "s", Field: "f"})
		}
		f.script(refusal("schema_violation"), refusal("duplicate_value"), &pb.TxnResponse{Done: true}, refusal("schema_violation"))
		client := f.client()
		batch := func(operations int) error {
			return client.Batch(t.Context(), slices.Values(slices.Repeat([]Op{DeleteOp("k")}, operations)), GroupSize(1))
		}
		types := func(err error) (names []string) {
			if e, ok := errors.AsType[*SchemaViolationError](err); ok && errors.Is(e, ErrInvalid) {
				names = append(names, "violation of "+e.Field)
			}
			if e, ok := errors.AsType[*DuplicateError](err); ok && errors.Is(e, ErrInvalid) {
				names = append(names, "duplicate in "+e.Field)
			}
			if errors.Is(err, ErrIncompleteBatch) {
				names = append(names, "incomplete")
			}
			return names
		}
		equal(t, types(errorOf(client.Put(t.Context(), "k", nil))), []string{"violation of f"})
		equal(t, types(batch(1)), []string{"duplicate in f"})
		equal(t, types(batch(2)), []string{"incomplete"})
	})
}

func TestBatchWritesKeysThatTransactionsCannot(t *testing.T) {
	const committed, accepted = pb.BatchState_BATCH_STATE_COMMITTED, pb.BatchState_BATCH_STATE_ACCEPTED
	const notWritten, unknown = pb.BatchState_BATCH_STATE_NOT_WRITTEN, pb.BatchState_BATCH_STATE_UNKNOWN
	refused := nodeError(codes.InvalidArgument, &pb.Error{Code: "invalid", Reason: "memory_tier", Outcome: unchanged})
	busy := &pb.Error{Code: "unavailable", Outcome: unchanged, Retryable: true}
	full := &pb.Error{Code: "disk_full", Outcome: unchanged}
	respond := func(failure *pb.Error, states ...pb.BatchState) *pb.BatchResponse {
		response := &pb.BatchResponse{Error: failure}
		for _, state := range states {
			response.Results = append(response.Results, &pb.BatchResult{State: state, AcceptedCopies: 1})
		}
		return response
	}
	for name, test := range map[string]struct {
		results  []any
		err      error
		accepted []string
	}{
		"resumed":       {[]any{respond(busy, committed, notWritten), respond(nil, accepted), respond(nil, committed)}, nil, []string{"b"}},
		"not begun":     {[]any{respond(full, notWritten, notWritten)}, ErrExhausted, nil},
		"stopped":       {[]any{respond(full, committed, notWritten)}, ErrIncompleteBatch, nil},
		"in doubt":      {[]any{respond(busy, unknown, notWritten)}, ErrIncompleteBatch, nil},
		"lost response": {[]any{errProxy}, ErrIncompleteBatch, nil},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, func(t *testing.T, f *fakeCluster) {
				requests := f.script(append([]any{refused}, test.results...)...)
				var keys []string
				ops := slices.Values([]Op{DeleteOp("a"), DeleteOp("b"), DeleteOp("a")})
				err := f.client().Batch(t.Context(), ops, GroupSize(2), OnAccepted(func(key string, _ int) { keys = append(keys, key) }))
				failsWith(t, err, test.err)
				equal(t, keys, test.accepted)
				equal(t, f.count("Batch", ""), len(test.results))
				equal(t, len(*requests), 1+len(test.results))
			})
		})
	}
}

func TestGetManyKeepsTheOrderAndMarksCollections(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		f.script(&pb.GetManyResponse{Results: []*pb.GetResponse{{}, {Row: &pb.Row{Key: []byte("b"), Collection: true}}}})
		client := f.client()
		failsWith(t, errorOf(client.GetMany(t.Context(), []string{"a"}, Stale())), ErrInvalid)
		rows, err := client.GetMany(t.Context(), []string{"a", "b"})
		succeeds(t, err)
		equal(t, rows, []*Row{nil, {Key: "b", Collection: true}})
	})
}

func TestCollectionReadsItsPagesAtOneTimestamp(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		first := &pb.CollectionReadResponse{Elements: named("a"), NextCursor: 4, At: 7}
		last := &pb.CollectionReadResponse{Elements: named("b"), At: 7}
		requests := f.script(first, errProxy, last, first, last, first, last, &pb.CollectionReadResponse{})
		client := f.client()
		members := client.Set("k").Members(t.Context())
		for _, loop := range []func(func(string, error) bool){members, members, client.Set("k", Local()).Members(t.Context())} {
			got := ""
			for member, err := range loop {
				succeeds(t, err)
				got += member
			}
			equal(t, got, "ab")
		}
		failsWith(t, errorOf(client.Map("k").Get(t.Context(), "")), ErrNotFound)
		var positions [][2]uint64
		for _, request := range *requests {
			r := request.(*pb.CollectionReadRequest)
			positions = append(positions, [2]uint64{r.Cursor, r.At})
		}
		equal(t, positions, [][2]uint64{{0, 0}, {4, 7}, {4, 7}, {0, 0}, {4, 7}, {0, 0}, {4, 0}, {0, 0}})
		equal(t, (*requests)[7].(*pb.CollectionReadRequest).Name != nil, true)
	})
}

func TestCollectionUpdateKeepsItsIDAfterALostResponse(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		requests := f.script(errProxy, &pb.CollectionUpdateResponse{Result: 5})
		sum, err := f.client().Map("k", TTL(time.Second)).Incr(t.Context(), "n", 2)
		succeeds(t, err)
		equal(t, sum, 5)
		retry := (*requests)[1].(*pb.CollectionUpdateRequest)
		equal(t, []any{retry.Id.Sequence, retry.Id.Retry, retry.By, retry.TtlMs}, []any{uint64(1), true, int64(2), uint64(1000)})
	})
}
