package nodenomad

import (
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

// touch returns a body that counts its runs, and ignores the result of its read.
func touch(runs *int) func(context.Context, *Tx) error {
	return func(ctx context.Context, tx *Tx) error {
		*runs++
		tx.Get(ctx, "k")
		tx.Put("k", nil)
		return nil
	}
}

func TestClosureRunsAgainOnlyAfterACertainConflict(t *testing.T) {
	conflicts := slices.Repeat([]error{errContended}, 200)
	for name, test := range map[string]struct {
		failures []error
		runs     int
		err      error
	}{
		"conflict":           {[]error{errContended}, 2, nil},
		"expired snapshot":   {[]error{errExpired}, 2, nil},
		"lost response":      {[]error{errProxy}, 1, nil},
		"endless conflicts":  {conflicts, 20, ErrConflict},
		"conflicts in doubt": {append([]error{errProxy}, conflicts...), 1, ErrUnknownOutcome},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, func(t *testing.T, f *fakeCluster) {
				requests, runs := f.scriptTxns(test.failures...), 0
				_, err := f.client().Transact(t.Context(), touch(&runs))
				failsWith(t, err, test.err)
				equal(t, runs, test.runs)
				equal(t, (*requests)[len(*requests)-1].At, uint64(runs))
			})
		})
	}
}

func TestPartialSnapshotRestartsWithAllItsKeysAtOneGateway(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		f.locked(func() { f.partial = true })
		runs := 0
		at, err := f.client().Transact(t.Context(), func(ctx context.Context, tx *Tx) error {
			runs++
			tx.Get(ctx, "a")
			first := tx.lastGateway.Load()
			tx.Get(ctx, "z")
			equal(t, tx.lastGateway.Load().address, first.address)
			return nil
		})
		succeeds(t, err)
		equal(t, runs, 2)
		equal(t, at, 3)
	})
}

func TestFirstReadSharesTheSnapshotCall(t *testing.T) {
	for _, test := range []struct {
		got   *pb.GetResponse
		value string
		err   error
		gets  int
	}{
		{got: &pb.GetResponse{Row: &pb.Row{Value: []byte("shared")}}, value: "shared"},
		{got: &pb.GetResponse{}, err: ErrNotFound},
		{got: nil, gets: 1},
	} {
		withCluster(t, func(t *testing.T, f *fakeCluster) {
			f.locked(func() { f.got = test.got })
			commits := f.scriptTxns()
			_, err := f.client().Transact(t.Context(), func(ctx context.Context, tx *Tx) error {
				row, err := tx.Get(ctx, "k")
				equal(t, []any{string(row.Value), err}, []any{test.value, test.err})
				return tx.Put("other", nil)
			})
			succeeds(t, err)
			equal(t, f.count("Get", ""), test.gets)
			equal(t, string((*commits)[0].Reads[0].GetKey()), "k")
		})
	}
}

func TestTransactionsThatMustNotCommit(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		client, runs := f.client(), 0
		var escaped *Tx
		at, err := client.Transact(t.Context(), func(ctx context.Context, tx *Tx) error {
			escaped = tx
			_, err := tx.Get(ctx, "k")
			return err
		})
		succeeds(t, err)
		equal(t, at, 1)
		failsWith(t, escaped.Put("k", nil), ErrInvalid)

		_, err = client.Transact(t.Context(), func(ctx context.Context, tx *Tx) error {
			return errors.Join(touch(&runs)(ctx, tx), ErrConflict)
		})
		failsWith(t, err, ErrConflict)

		_, err = client.Transact(t.Context(), touch(&runs), ReadsWithin(KeyRange{"a", "k"}))
		failsWith(t, err, ErrInvalid)

		f.get = func(context.Context, *pb.GetRequest) (*pb.GetResponse, error) { return nil, errDenied }
		_, err = client.Transact(t.Context(), touch(&runs))
		failsWith(t, err, ErrForbidden)
		equal(t, runs, 3)
		equal(t, f.count("Txn", ""), 0)
	})
}

func TestRangeInATransactionMatchesAModel(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		random := rand.New(rand.NewPCG(3, 4))
		letters, keys := strings.Split("abcdefghi", ""), KeyRange{"b", "i"}
		f.serveRows("acdfgi", nil)
		requests, client := f.scriptTxns(), f.client()
		for range 200 {
			model := map[string]bool{"c": true, "d": true, "f": true, "g": true}
			limit, reverse := random.IntN(6), random.IntN(2) == 0
			options := []RangeOption{Limit(limit)}
			var got string
			_, err := client.Transact(t.Context(), func(ctx context.Context, tx *Tx) (err error) {
				for range 1 + random.IntN(6) {
					if key := letters[random.IntN(len(letters))]; random.IntN(2) == 0 {
						succeeds(t, tx.Put(key, nil))
						model[key] = true
					} else {
						succeeds(t, tx.Delete(key))
						delete(model, key)
					}
				}
				if reverse {
					options = append(options, Reverse())
				}
				got, err = keysOf(tx.Range(ctx, keys, options...))
				return err
			})
			succeeds(t, err)

			want := slices.DeleteFunc(slices.Sorted(maps.Keys(model)), func(key string) bool { return !keys.Contains(key) })
			if reverse {
				slices.Reverse(want)
			}
			scanned := keys
			if limit > 0 && len(want) >= limit {
				if want = want[:limit]; reverse {
					scanned.Start = want[limit-1]
				} else {
					scanned.End = want[limit-1] + "\x00"
				}
			}
			equal(t, got, strings.Join(want, ""))
			for _, key := range letters {
				equal(t, inReadSet((*requests)[len(*requests)-1], key), scanned.Contains(key))
			}
		}
	})
}

func inReadSet(request *pb.TxnRequest, key string) bool {
	return slices.ContainsFunc(request.Reads, func(read *pb.Read) bool {
		if keys := read.GetRange(); keys != nil {
			return KeyRange{string(keys.Start), string(keys.End)}.Contains(key)
		}
		return string(read.GetKey()) == key
	})
}
