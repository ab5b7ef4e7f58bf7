// Resumable watches.

package nodenomad

import (
	"cmp"
	"context"
	"iter"
	"time"

	"google.golang.org/grpc"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

// A node sends a progress report at least this often.
const progressInterval = 15 * time.Second

// Event holds the changes of one write or transaction.
type Event struct {
	// Timestamp is the commit timestamp. Pass it to [After] to continue after this event.
	Timestamp Timestamp
	// Changes is empty only in a progress report; see [ReportProgress].
	Changes []Change
}

// Change is the change of one key.
type Change struct {
	Key  string
	Kind ChangeKind
	// Value is the new value of a put.
	Value []byte
	// ExpiresAt is the expiry time of a put, or the zero time.
	ExpiresAt time.Time
	// Previous is the value before the change. It is nil without [WithPrevious], or if the key held no plain value.
	Previous []byte
}

// ChangeKind says what happened to a key.
type ChangeKind int

// The kinds of changes. Later releases of the server may add more.
const (
	ChangePut     = ChangeKind(pb.ChangeKind_CHANGE_KIND_PUT)
	ChangeDeleted = ChangeKind(pb.ChangeKind_CHANGE_KIND_DELETED)
	ChangeExpired = ChangeKind(pb.ChangeKind_CHANGE_KIND_EXPIRED)
	// ChangeCollection means that the key holds a collection that has changed.
	ChangeCollection = ChangeKind(pb.ChangeKind_CHANGE_KIND_COLLECTION)
)

func (k ChangeKind) String() string {
	switch k {
	case ChangePut:
		return "put"
	case ChangeDeleted:
		return "deleted"
	case ChangeExpired:
		return "expired"
	case ChangeCollection:
		return "collection"
	}
	return "unknown"
}

// WatchOption configures [Client.Watch] or [Client.Follow].
type WatchOption func(*watch)

type watch struct {
	after    Timestamp
	once     bool
	progress bool
	previous bool
}

// After starts a watch with the first change after a timestamp. By default, a watch starts when its loop does.
func After(ts Timestamp) WatchOption { return func(w *watch) { w.after = ts } }

// UntilCaughtUp ends a watch once it has delivered all changes that were acknowledged before it started.
func UntilCaughtUp() WatchOption { return func(w *watch) { w.once = true } }

// ReportProgress also delivers events without changes. They say that all changes up to their timestamp have been
// delivered, and keep a saved position within the cluster's history while the keys are idle.
func ReportProgress() WatchOption { return func(w *watch) { w.progress = true } }

// WithPrevious sets [Change.Previous], which costs the node a read for each event.
func WithPrevious() WatchOption { return func(w *watch) { w.previous = true } }

// Watch iterates over the changes to a key range, in timestamp order. It resumes a broken stream without gaps or
// duplicates. It fails with [ErrTooOld] if the cluster no longer retains the next change, and with [ErrUnavailable] if
// no gateway resumes it within the client's timeout. An error, including that of the context, ends the iteration.
//
// To read a range and then follow it, pass the result of [Client.Snapshot] to [At] and to [After].
func (c *Client) Watch(ctx context.Context, keys KeyRange, options ...WatchOption) iter.Seq2[Event, error] {
	return func(yield func(Event, error) bool) {
		var w watch
		for _, option := range options {
			option(&w)
		}
		ctx, end := c.settings.hooks.call(ctx, "Watch")
		var err error
		defer func() { end(err) }()
		var unsupported error
		err = stream[pb.ChangesResponse]{
			method:    "Changes",
			position:  func() uint64 { return uint64(w.after) },
			heartbeat: progressInterval,
			endless:   !w.once,
			open: func(ctx context.Context, kv services) (grpc.ServerStreamingClient[pb.ChangesResponse], error) {
				request := &pb.ChangesRequest{Range: keys.proto(), After: uint64(w.after), Once: w.once, Previous: w.previous}
				return kv.Changes(ctx, request)
			},
			handle: func(message *pb.ChangesResponse) bool {
				w.after = max(w.after, Timestamp(message.Ts))
				if len(message.Changes) == 0 {
					return !w.progress || yield(Event{Timestamp: w.after}, nil)
				}
				if w.previous && message.Changes[0].Previous == nil {
					unsupported = &Error{Message: "previous values need nodes of release 0.6.0 or later", kind: ErrUnsupported}
					return false
				}
				return yield(eventFrom(message), nil)
			},
		}.run(ctx, c)
		if err = cmp.Or(err, unsupported); err != nil {
			yield(Event{}, err)
		}
	}
}

func eventFrom(message *pb.ChangesResponse) Event {
	changes := make([]Change, len(message.Changes))
	for i, c := range message.Changes {
		changes[i] = Change{string(c.Key), ChangeKind(c.Kind), c.Value, expiryFrom(c.ExpiresAtMs), c.Previous.GetValue()}
	}
	return Event{Timestamp(message.Ts), changes}
}
