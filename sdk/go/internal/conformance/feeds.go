// Feeds.

package main

import (
	"context"
	"time"

	nodenomad "nodenomad.invalid/sdk/go"
)

func (c *client) useFeed(ctx context.Context, q request) (object, error) {
	switch q.Op {
	case "create_feed":
		_, err := c.CreateFeed(ctx, q.Feed, string(q.Prefix), milliseconds(q.KeepMs))
		return nil, err
	case "delete_feed":
		existed, err := c.DeleteFeed(ctx, q.Feed)
		return object{"existed": existed}, err
	case "find_feed":
		feeds, err := c.Feeds(ctx)
		for _, f := range feeds {
			if f.Name == q.Feed {
				return object{"feed": object{"prefix": latin1(f.Prefix), "keep_ms": f.Keep / time.Millisecond, "state": f.State}}, err
			}
		}
		return object{"feed": nil}, err
	}
	changes := []object{}
	for batch, err := range c.Follow(ctx, q.Feed, append(q.watchOptions(), nodenomad.UntilCaughtUp())...) {
		for n := 0; err == nil && n < q.Commits; n++ {
			err = c.consume(ctx, batch, q.Body)
		}
		if err != nil {
			return nil, err
		}
		for _, event := range batch.Events {
			changes = append(changes, encodeEvent(event)...)
		}
	}
	return object{"changes": changes}, nil
}

func (c *client) consume(ctx context.Context, batch nodenomad.FeedBatch, body []request) error {
	if body == nil {
		return c.Advance(ctx, batch)
	}
	runs := 0
	_, err := c.Transact(ctx, func(ctx context.Context, tx *nodenomad.Tx) error {
		runs++
		for _, step := range body {
			if _, err := c.step(ctx, tx, step, runs); err != nil {
				return err
			}
		}
		return tx.Advance(batch)
	})
	return err
}

func (r request) watchOptions() []nodenomad.WatchOption {
	if r.Previous {
		return []nodenomad.WatchOption{nodenomad.WithPrevious()}
	}
	return nil
}
