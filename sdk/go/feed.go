// Feeds: watches whose position the cluster stores.

package nodenomad

import (
	"context"
	"iter"
	"time"

	"google.golang.org/grpc"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

// Feed is the definition and the state of a feed. Position, Lag and HeldBytes are updated every 10 s.
type Feed struct {
	Name, Prefix string
	// Keep is how long a change waits for the consumer before the feed breaks.
	Keep time.Duration
	// Owner is the user who may consume the feed.
	Owner string
	// State is "ready", "paused" while the owner lacks the permission, or "broken". Error has the cause.
	State, Error string
	// Position is the timestamp up to which all changes have been consumed, and Lag is its age.
	Position Timestamp
	Lag      time.Duration
	// HeldBytes is the size of the history that is kept only for this feed.
	HeldBytes int64
}

// FeedBatch holds whole writes and transactions, in timestamp order.
type FeedBatch struct {
	Events []Event
	cursor string
}

// Changes iterates over the changes of all events.
func (b FeedBatch) Changes() iter.Seq[Change] {
	return func(yield func(Change) bool) {
		for _, event := range b.Events {
			for _, change := range event.Changes {
				if !yield(change) {
					return
				}
			}
		}
	}
}

// CreateFeed creates a feed of the changes to a prefix, from now on, and makes the user its owner. A change waits for
// the consumer for keep, or for a day if that is 0. If the same feed exists, it keeps its position.
func (c *Client) CreateFeed(ctx context.Context, name, prefix string, keep time.Duration) (_ Feed, err error) {
	ctx, end := c.settings.hooks.call(ctx, "CreateFeed")
	defer func() { end(err) }()
	request := &pb.CreateFeedRequest{Name: name, Prefix: []byte(prefix)}
	if request.KeepMs, err = TTL(keep).milliseconds(); err != nil {
		return Feed{}, err
	}
	a := &attempts{client: c, method: "CreateFeed", isWrite: true}
	response, err := repeat(ctx, a, c.settings.attemptTimeout, services.CreateFeed, request)
	return feedFrom(response), err
}

// Feeds lists the feeds whose keys the user is allowed to read.
func (c *Client) Feeds(ctx context.Context) (feeds []Feed, err error) {
	ctx, end := c.settings.hooks.call(ctx, "Feeds")
	defer func() { end(err) }()
	response, err := read(ctx, c, "ListFeeds", services.ListFeeds, &pb.ListFeedsRequest{})
	for _, feed := range response.GetFeeds() {
		feeds = append(feeds, feedFrom(feed))
	}
	return feeds, err
}

// DeleteFeed removes a feed, releases its history, and reports whether it existed.
func (c *Client) DeleteFeed(ctx context.Context, name string) (_ bool, err error) {
	ctx, end := c.settings.hooks.call(ctx, "DeleteFeed")
	defer func() { end(err) }()
	response, err := writeOnce(ctx, c, "DeleteFeed", 0, services.DeleteFeed, &pb.DeleteFeedRequest{Name: name})
	return response.GetExisted(), err
}

// Follow iterates over the changes of a feed, from its stored position. Pass each batch to [Tx.Advance] or
// [Client.Advance] before the loop continues. It fails with [ErrFeedBroken] instead of skipping a change. The options
// can be [WithPrevious] and [UntilCaughtUp].
func (c *Client) Follow(ctx context.Context, name string, options ...WatchOption) iter.Seq2[FeedBatch, error] {
	return func(yield func(FeedBatch, error) bool) {
		var w watch
		for _, option := range options {
			option(&w)
		}
		if w.after != 0 || w.progress {
			yield(FeedBatch{}, invalid("a feed stores its position, so After and ReportProgress do not apply"))
			return
		}
		ctx, end := c.settings.hooks.call(ctx, "Follow")
		var err error
		defer func() { end(err) }()
		var delivered uint64
		err = stream[pb.FeedBatch]{
			method:    "FollowFeed",
			position:  func() uint64 { return delivered },
			heartbeat: progressInterval,
			endless:   !w.once,
			open: func(ctx context.Context, kv services) (grpc.ServerStreamingClient[pb.FeedBatch], error) {
				return kv.FollowFeed(ctx, &pb.FollowFeedRequest{Name: name, Previous: w.previous, Once: w.once})
			},
			handle: func(message *pb.FeedBatch) bool {
				if len(message.Sets) == 0 {
					return true
				}
				delivered++
				batch := FeedBatch{cursor: message.Cursor}
				for _, set := range message.Sets {
					batch.Events = append(batch.Events, eventFrom(set))
				}
				return yield(batch, nil)
			},
		}.run(ctx, c)
		if err != nil {
			yield(FeedBatch{}, err)
		}
	}
}

// Advance marks a batch as consumed, after its effects outside the cluster. A crash in between delivers the batch
// again. It fails like [Tx.Advance].
func (c *Client) Advance(ctx context.Context, batch FeedBatch) error {
	_, err := c.Transact(ctx, func(_ context.Context, tx *Tx) error { return tx.Advance(batch) })
	return err
}

// Advance marks a batch as consumed when the transaction commits, so that the batch takes effect exactly once. The
// commit fails with [ErrFeedMoved] unless the feed is at the start of the batch. A transaction can advance one batch.
func (tx *Tx) Advance(batch FeedBatch) error {
	var earlier string
	if err := tx.locked(func() { earlier, tx.advance = tx.advance, batch.cursor }); err != nil {
		return err
	}
	if batch.cursor == "" || earlier != "" && earlier != batch.cursor {
		return tx.fail(invalid("a transaction can advance one batch, which must come from Follow"))
	}
	return nil
}

func feedFrom(f *pb.Feed) Feed {
	return Feed{
		Name: f.GetName(), Prefix: string(f.GetPrefix()), Keep: time.Duration(f.GetKeepMs()) * time.Millisecond,
		Owner: f.GetOwner(), State: f.GetState(), Error: f.GetError(), Position: Timestamp(f.GetPosition()),
		Lag: time.Duration(f.GetLagMs()) * time.Millisecond, HeldBytes: int64(f.GetHeldBytes()),
	}
}
