// Key ranges, and the iterator that reads one at a single timestamp.

package nodenomad

import (
	"context"
	"iter"
	"strings"

	"google.golang.org/grpc"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

// KeyRange selects the keys from Start up to, but not including, End. An empty End means unbounded, so the zero value
// selects all keys.
type KeyRange struct{ Start, End string }

// Prefix selects the keys that start with prefix.
func Prefix(prefix string) KeyRange {
	end := []byte(prefix)
	for len(end) > 0 && end[len(end)-1] == 0xff {
		end = end[:len(end)-1]
	}
	if len(end) > 0 {
		end[len(end)-1]++
	}
	return KeyRange{prefix, string(end)}
}

// SingleKey selects exactly one key, for example to watch it.
func SingleKey(key string) KeyRange { return KeyRange{key, successor(key)} }

// successor returns the lowest key above a key.
func successor(key string) string { return key + "\x00" }

// Contains reports whether the range includes a key.
func (r KeyRange) Contains(key string) bool { return r.Start <= key && (r.End == "" || key < r.End) }

// Intersect selects the keys that are in both ranges, such as the rest of a prefix:
//
//	nodenomad.Prefix("order/").Intersect(nodenomad.KeyRange{Start: next})
func (r KeyRange) Intersect(other KeyRange) KeyRange {
	if r.End == "" || other.End != "" && other.End < r.End {
		r.End = other.End
	}
	return KeyRange{max(r.Start, other.Start), r.End}
}

func (r KeyRange) covers(other KeyRange) bool {
	return r.Start <= other.Start && (r.End == "" || other.End != "" && other.End <= r.End)
}

func (r KeyRange) proto() *pb.KeyRange {
	return &pb.KeyRange{Start: []byte(r.Start), End: []byte(r.End)}
}

// RangeOption configures [Client.Range]. See [At], [Limit], [Reverse] and [KeysOnly].
type RangeOption interface{ applyToScan(*scan) }

type scanOption func(*scan)

func (o scanOption) applyToScan(s *scan) { o(s) }

// Limit returns at most this many rows. 0 means all.
func Limit(rows int) RangeOption { return scanOption(func(s *scan) { s.limit = rows }) }

// Reverse returns the rows in descending key order.
func Reverse() RangeOption { return scanOption(func(s *scan) { s.reverse = true }) }

// KeysOnly omits the values.
func KeysOnly() RangeOption { return scanOption(func(s *scan) { s.keysOnly = true }) }

type scan struct {
	keys     KeyRange
	at       Timestamp
	limit    int
	reverse  bool
	keysOnly bool
}

func newScan(keys KeyRange, options []RangeOption) (scan, error) {
	s := scan{keys: keys}
	for _, option := range options {
		option.applyToScan(&s)
	}
	if s.limit < 0 {
		return s, invalid("the limit %d is negative", s.limit)
	}
	return s, nil
}

// compare orders keys in the direction of the scan.
func (s scan) compare(a, b string) int {
	if s.reverse {
		a, b = b, a
	}
	return strings.Compare(a, b)
}

// Range iterates over the rows of a key range, all read at one timestamp. If a stream breaks, the iterator resumes at
// that timestamp. It fails with [ErrTooOld] if the loop outlasts the cluster's history. An error ends the iteration.
//
// The iterator skips collections. It also skips memory keys, unless the range has no other keys; those are read without a
// snapshot.
func (c *Client) Range(ctx context.Context, keys KeyRange, options ...RangeOption) iter.Seq2[Row, error] {
	return func(yield func(Row, error) bool) {
		ctx, end := c.settings.hooks.call(ctx, "Range")
		s, err := newScan(keys, options)
		defer func() { end(err) }()
		if err == nil {
			err = s.run(ctx, c, func(row Row) bool { return yield(row, nil) })
		}
		if err != nil {
			yield(Row{}, err)
		}
	}
}

// run passes the rows to visit, until visit returns false.
func (s scan) run(ctx context.Context, c *Client, visit func(Row) bool) error {
	count, last := 0, ""
	return stream[pb.RangeResponse]{
		method:   "Range",
		position: func() uint64 { return uint64(count) },
		open: func(ctx context.Context, kv services) (grpc.ServerStreamingClient[pb.RangeResponse], error) {
			keys, limit := s.keys, max(s.limit-count, 0)
			if count > 0 && s.reverse {
				keys.End = last
			} else if count > 0 {
				keys.Start = successor(last)
			}
			return kv.Range(ctx, &pb.RangeRequest{
				Range: keys.proto(), Limit: uint64(limit), Reverse: s.reverse, KeysOnly: s.keysOnly, At: uint64(s.at),
			})
		},
		handle: func(page *pb.RangeResponse) bool {
			s.at = Timestamp(page.At)
			for _, stored := range page.Rows {
				row := rowFrom(stored)
				count, last = count+1, row.Key
				if !visit(*row) || count == s.limit || s.reverse && last == s.keys.Start {
					return false
				}
			}
			return true
		},
	}.run(ctx, c)
}
