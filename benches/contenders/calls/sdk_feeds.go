//go:build !nofeeds

package main

import (
	"context"
	"slices"

	nodenomad "nodenomad.invalid/sdk/go"
)

func init() {
	followFeed = func(ctx context.Context, client *nodenomad.Client, name string) (int, error) {
		batches := client.Follow(ctx, name, nodenomad.UntilCaughtUp())
		return sum(batches, func(batch nodenomad.FeedBatch) int { return len(slices.Collect(batch.Changes())) })
	}
}
