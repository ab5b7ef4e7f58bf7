package nodenomad

import (
	"context"
	"errors"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

var errTicketed = nodeError(codes.Aborted, &pb.Error{Outcome: unchanged, Key: []byte("k"), Ticket: []byte("issued")})

func TestClosureQueuesAfterAConflictAndBeforeItsNextFirstRun(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		requests, client, began := f.scriptTxns(errTicketed), f.client(), time.Now()
		for _, writes := range []bool{true, false} {
			_, err := client.Transact(t.Context(), func(ctx context.Context, tx *Tx) error {
				if tx.Get(ctx, "k"); writes {
					tx.Put("k", nil)
				}
				return nil
			})
			succeeds(t, err)
		}
		var tickets []string
		for _, request := range *requests {
			tickets = append(tickets, string(request.Ticket))
		}
		equal(t, tickets, []string{"", "queued granted", " granted"})
		equal(t, len((*requests)[2].Then), 0)
		equal(t, time.Since(began), 0)
	})
}

func TestLateClosureReportsItsConflictAndSendsNoCommit(t *testing.T) {
	for _, work := range []time.Duration{480 * time.Millisecond, 600 * time.Millisecond} {
		withCluster(t, func(t *testing.T, f *fakeCluster) {
			requests, client := f.scriptTxns(errTicketed), f.client()
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			_, err := client.Transact(ctx, func(ctx context.Context, tx *Tx) error {
				tx.Get(ctx, "k")
				time.Sleep(work)
				tx.Get(ctx, "other")
				return tx.Put("k", nil)
			})
			failsWith(t, err, ErrConflict)
			failure, _ := errors.AsType[*Error](err)
			equal(t, failure.Key, "k")
			equal(t, len(*requests), 2)
			equal(t, len((*requests)[1].Then), 0)
		})
	}
}
