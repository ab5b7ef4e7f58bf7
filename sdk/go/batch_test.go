package nodenomad

import (
	"context"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

func TestBatchKeepsTheOrderPerKeyWithinItsBounds(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		stored, inFlight, peak, largest := map[string]int{}, 0, 0, 0
		f.txn = func(_ context.Context, request *pb.TxnRequest) (*pb.TxnResponse, error) {
			f.locked(func() { inFlight++; peak, largest = max(peak, inFlight), max(largest, len(request.Then)) })
			// Later groups often overtake earlier ones.
			time.Sleep(time.Duration(1+request.Id.Sequence*7%11) * time.Millisecond)
			f.locked(func() {
				inFlight--
				for _, operation := range request.Then {
					value, _ := strconv.Atoi(string(operation.GetPut().Value))
					if value <= stored[string(operation.Key)] {
						t.Errorf("write %d arrived after write %d", value, stored[string(operation.Key)])
					}
					stored[string(operation.Key)] = value
				}
			})
			return &pb.TxnResponse{Done: true}, nil
		}
		random, want := rand.New(rand.NewPCG(5, 6)), map[string]int{}
		succeeds(t, f.client().Batch(t.Context(), func(yield func(Op) bool) {
			var buffer []byte
			for i := 1; i <= 1000; i++ {
				key := strconv.Itoa(random.IntN(60))
				want[key], buffer = i, strconv.AppendInt(buffer[:0], int64(i), 10)
				yield(PutOp(key, buffer))
			}
		}, GroupSize(4), Concurrency(3)))
		equal(t, stored, want)
		equal(t, []int{peak, largest}, []int{3, 4})
	})
}

func TestBatchStopsAtTheFirstFailure(t *testing.T) {
	large := make([]byte, groupMaxBytes/2)
	ops := slices.Repeat([]Op{PutOp("k", large)}, 5)
	for want, failures := range map[error][]error{ErrForbidden: {errDenied}, ErrUnknownOutcome: {nil, errDenied}} {
		withCluster(t, func(t *testing.T, f *fakeCluster) {
			requests := f.scriptTxns(failures...)
			err := f.client().Batch(t.Context(), slices.Values(ops))
			failsWith(t, err, want)
			equal(t, err.(*Error).Code, "forbidden")
			equal(t, len(*requests), len(failures))
		})
	}
}

func TestBatchRejectsAnIncrement(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		failsWith(t, f.client().Batch(t.Context(), slices.Values([]Op{DeleteOp("k"), IncrOp("n", 1)})), ErrInvalid)
		equal(t, f.count("Txn", ""), 0)
	})
}
