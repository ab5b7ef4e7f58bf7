package nodenomad

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

var granted = &pb.LockResponse{Held: true, Token: 9, FenceKey: []byte("/locks/l"), FenceValue: []byte("mine")}

// fakeLocks grants every lock, registration and renewal, unless override returns a response or an error.
type fakeLocks struct {
	*fakeCluster
	requests []any
}

func withLocks(
	t *testing.T, override func(context.Context, any) (proto.Message, error), test func(*testing.T, *fakeLocks),
) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		locks := &fakeLocks{fakeCluster: f}
		f.serve(func(ctx context.Context, request any) (proto.Message, error) {
			f.locked(func() { locks.requests = append(locks.requests, request) })
			if override != nil {
				if response, err := override(ctx, request); response != nil || err != nil {
					return response, err
				}
			}
			if _, ok := request.(*pb.RegisterRequest); ok {
				return &pb.RegisterResponse{Registered: true}, nil
			}
			return granted, nil
		}, nil)
		test(t, locks)
	})
}

func received[T any](f *fakeLocks) (requests []T) {
	synctest.Wait()
	f.locked(func() {
		for _, request := range f.requests {
			if typed, ok := request.(T); ok {
				requests = append(requests, typed)
			}
		}
	})
	return requests
}

func TestLockWaitsUnderOneIDAndRenewsItself(t *testing.T) {
	calls := 0
	withLocks(t, func(_ context.Context, request any) (proto.Message, error) {
		if r, ok := request.(*pb.AcquireLockRequest); ok {
			if calls++; calls == 3 {
				return nil, errProxy
			} else if calls < 20 {
				time.Sleep(time.Duration(r.WaitMs) * time.Millisecond)
				return &pb.LockResponse{}, nil
			}
		}
		return nil, nil
	}, func(t *testing.T, f *fakeLocks) {
		ctx, cancel := context.WithCancel(t.Context())
		lock, err := f.client().Campaign(ctx, "l", []byte("me"))
		cancel()
		succeeds(t, err)
		equal(t, lock.Token(), 9)
		for _, r := range received[*pb.AcquireLockRequest](f) {
			equal(t, []any{r.Holder, string(r.Value), r.TtlMs}, []any{lock.ID(), "me", uint64(15000)})
		}
		time.Sleep(61 * time.Second)
		succeeds(t, lock.Proclaim(t.Context(), nil))
		var hasValue []bool
		for _, r := range received[*pb.RenewLockRequest](f) {
			hasValue = append(hasValue, r.Value != nil)
		}
		equal(t, hasValue, append(make([]bool, 12), true))
		succeeds(t, lock.Context().Err())

		succeeds(t, lock.Unlock(lock.Context()))
		equal(t, context.Cause(lock.Context()), context.Canceled)
		time.Sleep(time.Minute)
		equal(t, len(received[*pb.RenewLockRequest](f)), 13)
		equal(t, len(received[*pb.ReleaseLockRequest](f)), 1)
	})
}

func TestLeaseSignalsItsLossBeforeItExpires(t *testing.T) {
	for name, test := range map[string]struct {
		renew func(context.Context) (proto.Message, error)
		after time.Duration
	}{
		"denied":    {func(context.Context) (proto.Message, error) { return &pb.LockResponse{}, nil }, 5 * time.Second},
		"forbidden": {func(context.Context) (proto.Message, error) { return nil, errDenied }, 5 * time.Second},
		"no quorum": {func(context.Context) (proto.Message, error) { return nil, errBusy }, 10 * time.Second},
		"revoked":   {func(context.Context) (proto.Message, error) { return nil, errRevoked }, 10 * time.Second},
		"silent":    {func(ctx context.Context) (proto.Message, error) { <-ctx.Done(); return nil, ctx.Err() }, 10 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			withLocks(t, func(ctx context.Context, request any) (proto.Message, error) {
				if _, ok := request.(*pb.RenewLockRequest); ok {
					return test.renew(ctx)
				}
				// The TTL counts from the request, not from the response.
				time.Sleep(2 * time.Second)
				return nil, nil
			}, func(t *testing.T, f *fakeLocks) {
				client := f.client()
				began := time.Now()
				lock, err := client.Lock(t.Context(), "l")
				succeeds(t, err)
				<-lock.Context().Done()
				equal(t, time.Since(began), test.after)
				failsWith(t, context.Cause(lock.Context()), ErrLeaseLost)
				failsWith(t, lock.Proclaim(t.Context(), nil), ErrLeaseLost)
			})
		})
	}
}

func TestSlowGrantIsRenewedBeforeUse(t *testing.T) {
	delay := 8 * time.Second
	withLocks(t, func(context.Context, any) (proto.Message, error) {
		time.Sleep(delay)
		delay = 0
		return nil, nil
	}, func(t *testing.T, f *fakeLocks) {
		client := f.client()
		lock, err := client.Lock(t.Context(), "l")
		succeeds(t, err)
		equal(t, len(received[*pb.AcquireLockRequest](f)), 2)
		client.Close()
		<-lock.Context().Done()
		failsWith(t, context.Cause(lock.Context()), ErrLeaseLost)
	})
}

func TestContenderThatGivesUpReleasesAtOnceAndAfterItsRequest(t *testing.T) {
	withLocks(t, func(ctx context.Context, request any) (proto.Message, error) {
		if r, ok := request.(*pb.AcquireLockRequest); ok && r.WaitMs == 0 {
			return &pb.LockResponse{}, nil
		} else if ok {
			time.Sleep(4 * time.Second)
			if ctx.Err() != nil {
				t.Error("the request was canceled")
			}
		}
		return nil, nil
	}, func(t *testing.T, f *fakeLocks) {
		client := f.client()
		_, err := client.Lock(t.Context(), "l", TTL(time.Millisecond))
		failsWith(t, err, ErrInvalid)
		_, err = client.Lock(t.Context(), "l", NoWait())
		failsWith(t, err, ErrTaken)
		equal(t, len(received[*pb.ReleaseLockRequest](f)), 0)

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		began := time.Now()
		_, err = client.Lock(ctx, "l")
		failsWith(t, err, context.DeadlineExceeded)
		equal(t, time.Since(began), time.Second)
		equal(t, len(received[*pb.ReleaseLockRequest](f)), 1)
		time.Sleep(time.Minute)
		equal(t, len(received[*pb.ReleaseLockRequest](f)), 2)
		equal(t, len(received[*pb.RenewLockRequest](f)), 0)
		requests := received[*pb.AcquireLockRequest](f)
		equal(t, len(requests) == 2 && requests[0].Holder != requests[1].Holder, true)
	})
}

func TestFenceGuardsBothKindsOfTransaction(t *testing.T) {
	values := []string{"mine", "another"}
	withLocks(t, func(_ context.Context, request any) (proto.Message, error) {
		switch request.(type) {
		case *pb.GetRequest:
			row := &pb.Row{Value: []byte(values[0])}
			values = values[1:]
			return &pb.GetResponse{Row: row}, nil
		case *pb.TxnRequest:
			return &pb.TxnResponse{Done: true}, nil
		}
		return nil, nil
	}, func(t *testing.T, f *fakeLocks) {
		client := f.client()
		lock, err := client.Lock(t.Context(), "l")
		succeeds(t, err)
		_, err = client.Txn(t.Context(), Txn{If: lock.Fence(), Then: []Op{DeleteOp("k")}})
		succeeds(t, err)
		for _, want := range []error{nil, ErrLeaseLost} {
			_, err = client.Transact(t.Context(), func(ctx context.Context, tx *Tx) error {
				// Ignoring the error must not let the write through.
				_ = errors.Join(tx.Delete("k"), tx.Require(ctx, lock))
				return nil
			})
			failsWith(t, err, want)
		}
		commits := received[*pb.TxnRequest](f)
		equal(t, len(commits), 2)
		equal(t, commits[0].Conditions[0].Key, granted.FenceKey)
		equal(t, commits[0].Conditions[0].Condition.GetValue(), granted.FenceValue)
		equal(t, commits[1].Reads[0].GetKey(), granted.FenceKey)
	})
}

func TestRegistrationIsRenewedButNeverRecreated(t *testing.T) {
	script := []bool{false, true, true, false}
	withLocks(t, func(_ context.Context, request any) (proto.Message, error) {
		if _, ok := request.(*pb.RegisterRequest); !ok {
			return nil, nil
		}
		defer func() { script = script[1:] }()
		return &pb.RegisterResponse{Registered: script[0]}, nil
	}, func(t *testing.T, f *fakeLocks) {
		client := f.client()
		_, err := client.Register(t.Context(), "k", []byte("v"))
		failsWith(t, err, ErrTaken)
		registration, err := client.Register(t.Context(), "k", []byte("v"), TTL(3*time.Second))
		succeeds(t, err)
		<-registration.Context().Done()
		failsWith(t, context.Cause(registration.Context()), ErrLeaseLost)
		var renewals []bool
		for _, r := range received[*pb.RegisterRequest](f) {
			renewals = append(renewals, r.Renew)
		}
		equal(t, renewals, []bool{false, false, true, true})
		succeeds(t, registration.Deregister(registration.Context()))
		equal(t, string(received[*pb.DeregisterRequest](f)[0].Value), "v")
	})
}

func TestObserverResumesWithoutRepetitions(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		proclaimed := &pb.LockResponse{Held: true, Token: 9, Value: []byte("v")}
		streams := [][]*pb.LockResponse{{{}, {}, granted}, {granted, proclaimed, {}}}
		f.serve(nil, scriptStreams(streams...))
		var got []*Holder
		for holder, err := range f.client().ObserveLock(t.Context(), "l") {
			succeeds(t, err)
			if got = append(got, holder); len(got) == 4 {
				break
			}
		}
		equal(t, got, []*Holder{nil, {Token: 9}, {Token: 9, Value: []byte("v")}, nil})
	})
}

// scriptStreams makes successive streams send the given messages and break. Later streams are forbidden.
func scriptStreams[Message any](streams ...[]Message) func(grpc.ServerStream) error {
	return func(out grpc.ServerStream) error {
		if len(streams) == 0 {
			return errDenied
		}
		messages := streams[0]
		streams = streams[1:]
		for _, message := range messages {
			if err := out.SendMsg(message); err != nil {
				return err
			}
		}
		return errProxy
	}
}
