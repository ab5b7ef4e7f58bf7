package nodenomad

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

func increment(ctx context.Context, client *Client) error {
	_, err := client.Txn(ctx, Txn{Then: []Op{IncrOp("n", 1)}})
	return err
}

func TestWriteKeepsItsIDExactlyWhileInDoubt(t *testing.T) {
	type sent struct {
		sequence uint64
		retry    bool
	}
	noOutcome := nodeError(codes.Internal, &pb.Error{})
	refused := nodeError(codes.PermissionDenied, &pb.Error{Outcome: unchanged, Conclusive: true})
	for name, test := range map[string]struct {
		failures []error
		want     []sent
		err      error
	}{
		"nothing changed":       {[]error{errBusy}, []sent{{1, false}, {2, false}}, nil},
		"conflict":              {[]error{errContended}, []sent{{1, false}, {2, false}}, nil},
		"final error":           {[]error{errDenied}, []sent{{1, false}}, ErrForbidden},
		"status from a proxy":   {[]error{errProxy}, []sent{{1, false}, {1, true}}, nil},
		"unknown outcome":       {[]error{errUndecided}, []sent{{1, false}, {1, true}}, nil},
		"unspecified outcome":   {[]error{noOutcome}, []sent{{1, false}, {1, true}}, nil},
		"inconclusive error":    {[]error{errProxy, errBusy}, []sent{{1, false}, {1, true}, {1, true}}, nil},
		"inconclusive conflict": {[]error{errProxy, errContended}, []sent{{1, false}, {1, true}, {1, true}}, nil},
		"conclusive error":      {[]error{errProxy, errAborted}, []sent{{1, false}, {1, true}, {2, false}}, nil},
		"conclusive and final":  {[]error{errProxy, refused}, []sent{{1, false}, {1, true}}, ErrForbidden},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, func(t *testing.T, f *fakeCluster) {
				requests := f.scriptTxns(test.failures...)
				failsWith(t, increment(t.Context(), f.client()), test.err)
				var got []sent
				for _, request := range *requests {
					got = append(got, sent{request.Id.Sequence, request.Id.Retry})
					equal(t, request.Id.Client, (*requests)[0].Id.Client)
					equal(t, request.Id.LowestAwaited, request.Id.Sequence)
				}
				equal(t, got, test.want)
			})
		})
	}
}

func TestWriteInDoubtAtTheDeadlineMatchesOnlyUnknownOutcome(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		f.scriptTxns(append([]error{errUndecided}, slices.Repeat([]error{errContended}, 100)...)...)
		client, began := f.client(WithTimeout(3*time.Second)), time.Now()
		err := increment(t.Context(), client)
		equal(t, time.Since(began), 3*time.Second)
		failsWith(t, err, ErrUnknownOutcome)
		failsWith(t, err, context.DeadlineExceeded)
		equal(t, errors.Is(err, ErrConflict), false)
		equal(t, err.(*Error).Transaction, "t1")
	})
}

func TestErrorHasTheReasonThatTheNodeReports(t *testing.T) {
	report := &pb.Error{Outcome: unchanged, Reason: "duplicate_value", Schema: "users", Field: "email"}
	e := attemptError(nodeError(codes.InvalidArgument, report), "n1", true)
	equal(t, []string{e.Reason, e.Schema, e.Field}, []string{"duplicate_value", "users", "email"})
}

func TestWriteThatWasNeverSentChangedNothing(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		client := f.client(WithTimeout(time.Second))
		f.stop(nodeA)
		f.stop(nodeB)
		failsWith(t, increment(t.Context(), client), ErrUnavailable)
	})
}

func TestInterruptedWriteHasAnUnknownOutcome(t *testing.T) {
	for name, interrupt := range map[string]func(*fakeCluster, *Client, context.CancelFunc){
		"canceled":          func(_ *fakeCluster, _ *Client, cancel context.CancelFunc) { cancel() },
		"client closed":     func(_ *fakeCluster, client *Client, _ context.CancelFunc) { client.Close() },
		"connection broken": func(f *fakeCluster, _ *Client, _ context.CancelFunc) { f.stop(nodeA) },
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, func(t *testing.T, f *fakeCluster) {
				f.txn = func(ctx context.Context, _ *pb.TxnRequest) (*pb.TxnResponse, error) {
					<-ctx.Done()
					return nil, ctx.Err()
				}
				client, result := f.connect([]string{nodeA}), make(chan error)
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				go func() { result <- increment(ctx, client) }()
				synctest.Wait()
				interrupt(f, client, cancel)
				failsWith(t, <-result, ErrUnknownOutcome)
			})
		})
	}
}

func TestFirstSeenIsRecentAndFixedForAllAttempts(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		requests := f.scriptTxns(nodeError(codes.Unknown, &pb.Error{Seen: 1 << 63}))
		client := f.client(WithoutDiscovery())
		time.Sleep(seenMaxAge)
		now := time.Now()
		succeeds(t, increment(t.Context(), client))
		succeeds(t, increment(t.Context(), client))
		equal(t, Timestamp((*requests)[0].Id.FirstSeen).Time().Equal(now), true)
		equal(t, (*requests)[1].Id.FirstSeen, (*requests)[0].Id.FirstSeen)
		equal(t, (*requests)[2].Id.FirstSeen, 1<<63)
		equal(t, f.count("Gateways", ""), 2)
	})
}

func TestRetryWaitsAsLongAsTheNodeAdvises(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		f.scriptTxns(nodeError(codes.ResourceExhausted, &pb.Error{Outcome: unchanged, Retryable: true, RetryAfterMs: 2500}))
		client, began := f.client(), time.Now()
		succeeds(t, increment(t.Context(), client))
		equal(t, time.Since(began), 2500*time.Millisecond)
	})
}

func TestBackoffDoublesUpToItsMaximum(t *testing.T) {
	for failures, limit := range map[int]time.Duration{1: backoffMin, 4: 8 * backoffMin, 8: backoffMax, 999: backoffMax} {
		if delay := backoffDelay(failures); delay < limit/2 || delay >= limit {
			t.Errorf("the delay after %d failures is %v, with the limit %v", failures, delay, limit)
		}
	}
}

func TestInvalidWritesAreNotSent(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		client := f.client()
		for _, options := range [][]PutOption{{TTL(-1)}, {Condition{}}, {IfExists(), IfTimestamp(1)}} {
			_, err := client.Put(t.Context(), "k", nil, options...)
			failsWith(t, err, ErrInvalid)
		}
		_, err := client.Put(t.Context(), "k", make([]byte, messageMaxBytes))
		failsWith(t, err, ErrExhausted)
		client.Close()
		_, err = client.Put(t.Context(), "k", nil)
		failsWith(t, err, ErrClosed)
		equal(t, f.count("Put", ""), 0)
	})
}

func TestShortTTLDoesNotBecomePermanent(t *testing.T) {
	equal(t, PutOp("k", nil, TTL(time.Nanosecond)).operation.GetPut().TtlMs, 1)
}
