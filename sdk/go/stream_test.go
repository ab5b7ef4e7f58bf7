package nodenomad

import (
	"context"
	"errors"
	"iter"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

// serveRows serves a row for each letter, and ends each stream with failure after two rows. It returns the requests.
func (f *fakeCluster) serveRows(letters string, failure error) *[]*pb.RangeRequest {
	var requests []*pb.RangeRequest
	f.rows = func(request *pb.RangeRequest, out grpc.ServerStreamingServer[pb.RangeResponse]) error {
		f.locked(func() { requests = append(requests, request) })
		keys, sent := strings.Split(letters, ""), uint64(0)
		if request.Reverse {
			slices.Reverse(keys)
		}
		for _, key := range keys {
			if !(KeyRange{string(request.Range.Start), string(request.Range.End)}).Contains(key) {
				continue
			}
			if sent == 2 && failure != nil {
				return failure
			}
			out.Send(&pb.RangeResponse{At: max(request.At, 1), Rows: []*pb.Row{{Key: []byte(key)}}})
			if sent++; sent == request.Limit {
				break
			}
		}
		return nil
	}
	return &requests
}

func keysOf(rows iter.Seq2[Row, error]) (keys string, _ error) {
	for row, err := range rows {
		if err != nil {
			return keys, err
		}
		keys += row.Key
	}
	return keys, nil
}

func TestRangeResumesAtItsTimestamp(t *testing.T) {
	for want, options := range map[string][]RangeOption{
		"bcdef": nil, "bcde": {Limit(4)}, "fedcb": {Reverse()}, "fed": {Reverse(), Limit(3)},
	} {
		withCluster(t, func(t *testing.T, f *fakeCluster) {
			requests := f.serveRows("abcdefg", errProxy)
			keys, err := keysOf(f.client().Range(t.Context(), KeyRange{"b", "g"}, options...))
			succeeds(t, err)
			equal(t, keys, want)
			equal(t, []uint64{(*requests)[0].At, (*requests)[1].At}, []uint64{0, 1})
		})
	}
}

func TestRangeFailsIfItsSnapshotExpires(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		f.serveRows("abc", errExpired)
		keys, err := keysOf(f.client().Range(t.Context(), KeyRange{}))
		equal(t, keys, "ab")
		failsWith(t, err, ErrTooOld)
	})
}

func TestRangeGivesUpIfItsPagesBringNothingNew(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		f.rows = func(_ *pb.RangeRequest, out grpc.ServerStreamingServer[pb.RangeResponse]) error {
			out.Send(&pb.RangeResponse{At: 1})
			return errBusy
		}
		_, err := keysOf(f.client().Range(t.Context(), KeyRange{}))
		failsWith(t, err, ErrUnavailable)
	})
}

func TestSlowLoopIsNotATimeout(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		requests := f.serveRows("abc", nil)
		for _, err := range f.client().Range(t.Context(), KeyRange{}) {
			succeeds(t, err)
			time.Sleep(time.Minute)
		}
		equal(t, len(*requests), 1)
	})
}

func TestPrefixEndsAfterItsLastKey(t *testing.T) {
	for prefix, end := range map[string]string{"": "", "a/": "a0", "a\xff\xff": "b", "\xff": "", "a\xfe": "a\xff"} {
		equal(t, Prefix(prefix), KeyRange{prefix, end})
	}
}

func TestWatchResumesAfterTheLastEventOrProgressReport(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		f.changes = func(request *pb.ChangesRequest, out grpc.ServerStreamingServer[pb.ChangesResponse]) error {
			change := []*pb.Change{{Key: []byte("k")}}
			out.Send(&pb.ChangesResponse{Ts: max(request.After, 10)})
			switch request.After {
			case 0:
				return errProxy
			case 10:
				out.Send(&pb.ChangesResponse{Ts: 11, Changes: change})
				<-out.Context().Done()
			case 11:
				out.Send(&pb.ChangesResponse{Ts: 12, Changes: change})
				out.Send(&pb.ChangesResponse{Ts: 20})
			case 20:
				out.Send(&pb.ChangesResponse{Ts: 21, Changes: change})
				return errExpired
			default:
				return errDenied
			}
			return nil
		}
		var got []Timestamp
		var last error
		for event, err := range f.client().Watch(t.Context(), KeyRange{}) {
			if last = err; err == nil {
				got = append(got, event.Timestamp)
			}
		}
		equal(t, got, []Timestamp{11, 12, 21})
		failsWith(t, last, ErrTooOld)
	})
}

func TestIdleWatchLastsUntilItsContextEnds(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		f.changes = func(_ *pb.ChangesRequest, out grpc.ServerStreamingServer[pb.ChangesResponse]) error {
			if _, ok := out.Context().Deadline(); ok {
				return errDenied
			}
			out.Send(&pb.ChangesResponse{Ts: 1})
			select {
			case <-time.After(7 * time.Second):
			case <-out.Context().Done():
			}
			return errBusy
		}
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
		defer cancel()
		var last error
		for _, last = range f.client(WithTimeout(time.Second)).Watch(ctx, KeyRange{}) {
		}
		failsWith(t, last, context.DeadlineExceeded)
		equal(t, errors.Is(last, ErrUnknownOutcome), false)
	})
}

func TestQueryReportsItsWarningsOnce(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		var strict []bool
		f.query = func(request *pb.QueryRequest, out grpc.ServerStreamingServer[pb.QueryResponse]) (err error) {
			f.locked(func() {
				if strict = append(strict, request.Strict); len(strict) == 1 {
					err = errProxy
				}
			})
			out.Send(&pb.QueryResponse{Warnings: []*pb.QueryWarning{{Kind: "unknown_field", Message: "m", Hint: "h"}}})
			return err
		}
		var warnings []QueryWarning
		report := OnWarning(func(warning QueryWarning) { warnings = append(warnings, warning) })
		client := f.client()
		for _, option := range []QueryOption{report, Strict()} {
			for _, err := range client.Query(t.Context(), "SELECT", option) {
				succeeds(t, err)
			}
		}
		equal(t, warnings, []QueryWarning{{Kind: "unknown_field", Message: "m", Hint: "h"}})
		equal(t, strict, []bool{false, false, true})
	})
}

func TestQueryIsRetriedOnlyBeforeItsFirstRow(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		var parameters []string
		f.query = func(request *pb.QueryRequest, out grpc.ServerStreamingServer[pb.QueryResponse]) error {
			batch := &pb.QueryResponse{Columns: []string{"id", "name"}}
			f.locked(func() {
				if parameters = append(parameters, request.ParametersJson); len(parameters) > 1 {
					batch.RowsJson = []string{`[9007199254740993,null]`}
				}
			})
			out.Send(batch)
			return errProxy
		}
		var ids []int64
		var last error
		for row, err := range f.client().Query(t.Context(), "SELECT", Param("age", 25)) {
			if last = err; err == nil {
				var id int64
				var name *string
				succeeds(t, row.Scan(&id, &name))
				ids = append(ids, id)
			}
		}
		failsWith(t, last, ErrUnavailable)
		if !slices.Equal(ids, []int64{9007199254740993}) || !slices.Equal(parameters, []string{`{"age":25}`, `{"age":25}`}) {
			t.Fatal(ids, parameters)
		}
	})
}
