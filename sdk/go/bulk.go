// Reading, counting and deleting many keys with one request.

package nodenomad

import (
	"context"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

// GetMany returns a row for each of up to 1,024 keys, in order. The row of a missing key is nil. The read is
// linearizable, so [Stale] is not allowed, and the keys on disk come from one snapshot.
func (c *Client) GetMany(ctx context.Context, keys []string, options ...GetOption) (_ []*Row, err error) {
	ctx, end := c.settings.hooks.call(ctx, "GetMany")
	defer func() { end(err) }()
	var get pb.GetRequest
	for _, option := range options {
		option.applyToGet(&get)
	}
	if get.Consistency == pb.Consistency_CONSISTENCY_STALE {
		return nil, invalid("GetMany cannot read stale data")
	}
	request := &pb.GetManyRequest{Keys: toBytes(keys), At: get.At, SkipRenewal: get.SkipRenewal}
	response, err := read(ctx, c, "GetMany", services.GetMany, request)
	if err != nil {
		return nil, err
	}
	rows := make([]*Row, len(response.Results))
	for i, result := range response.Results {
		rows[i] = rowFrom(result.Row)
	}
	return rows, nil
}

// Count returns the number of keys in a range, including collections and memory keys. The node scans the keys, so the
// attempt timeout does not apply: one node gets up to a minute, within the call's deadline.
func (c *Client) Count(ctx context.Context, keys KeyRange) (_ int64, err error) {
	ctx, end := c.settings.hooks.call(ctx, "Count")
	defer func() { end(err) }()
	request := &pb.CountRequest{Range: keys.proto()}
	response, err := repeat(ctx, &attempts{client: c, method: "Count"}, attemptTimeoutMax, services.Count, request)
	return int64(response.GetCount()), err
}

// PrefixDeletion is the result of [Client.DeletePrefix].
type PrefixDeletion struct {
	Deleted int64
	// Job is the ID for `nomad job undo`, or 0 if the deletion needed no job.
	Job uint64
	// Skipped lists the prefixes of the graphs and views whose rows remain.
	Skipped []string
}

// DeletePrefix deletes all keys with a prefix, which must not be empty, and waits for up to a minute until they are
// gone. It is not atomic. After [ErrUnknownOutcome], the deletion may continue; calling again waits for it, or starts
// another if it has ended.
func (c *Client) DeletePrefix(ctx context.Context, prefix string) (_ PrefixDeletion, err error) {
	ctx, end := c.settings.hooks.call(ctx, "DeletePrefix")
	defer func() { end(err) }()
	request := &pb.DeletePrefixRequest{Prefix: []byte(prefix)}
	response, err := writeOnce(ctx, c, "DeletePrefix", attemptTimeoutMax, services.DeletePrefix, request)
	deletion := PrefixDeletion{Deleted: int64(response.GetDeleted()), Job: response.GetJob()}
	for _, skipped := range response.GetSkippedPrefixes() {
		deletion.Skipped = append(deletion.Skipped, string(skipped))
	}
	return deletion, err
}

func toBytes(texts []string) [][]byte {
	converted := make([][]byte, len(texts))
	for i, text := range texts {
		converted[i] = []byte(text)
	}
	return converted
}
