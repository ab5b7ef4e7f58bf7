// SQL queries. The order of the rows can differ between runs, so a stream is retried only before its first row.

package nodenomad

import (
	"context"
	"encoding/json"
	"fmt"
	"iter"

	"google.golang.org/grpc"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

// QueryOption configures [Client.Query]. See [Param], [At] and [MaxRowsRead].
type QueryOption interface{ applyToQuery(*query) }

type queryOption func(*query)

func (o queryOption) applyToQuery(q *query) { o(q) }

// Param sets the value of $name in the statement. The value is encoded with [json.Marshal].
func Param(name string, value any) QueryOption {
	return queryOption(func(q *query) { q.parameters[name] = value })
}

// MaxRowsRead makes the query fail if the shards read more rows. 0 means no limit.
func MaxRowsRead(rows uint64) QueryOption {
	return queryOption(func(q *query) { q.maxRowsRead = rows })
}

type query struct {
	parameters  map[string]any
	at          Timestamp
	maxRowsRead uint64
	graph       string
}

// QueryRow is one row of a query's result.
type QueryRow struct {
	// Columns holds the names of the columns. All rows of a result share it.
	Columns []string
	// Values holds the JSON value of each column.
	Values []json.RawMessage
}

// Scan replaces the destinations with the columns, which it decodes like [json.Unmarshal]. A null stores the zero value.
// In an interface, a number is a float64, except that an integer beyond ±2^53 is an int64, or else a [json.Number].
func (r QueryRow) Scan(destinations ...any) error {
	if len(destinations) != len(r.Values) {
		return fmt.Errorf("the row has %d columns, but Scan got %d destinations", len(r.Values), len(destinations))
	}
	for i, value := range r.Values {
		if err := decodeColumn(value, destinations[i]); err != nil {
			return fmt.Errorf("column %s: %w", r.Columns[i], err)
		}
	}
	return nil
}

// Query runs a statement of the SQL subset on one snapshot, and iterates over its rows. If the stream breaks after the
// first row, the iterator fails with [ErrUnavailable]. An error ends the iteration.
func (c *Client) Query(ctx context.Context, sql string, options ...QueryOption) iter.Seq2[QueryRow, error] {
	return func(yield func(QueryRow, error) bool) {
		ctx, end := c.settings.hooks.call(ctx, "Query")
		q := query{parameters: map[string]any{}}
		for _, option := range options {
			option.applyToQuery(&q)
		}
		var err error
		defer func() { end(err) }()
		if err = q.run(ctx, c, sql, func(row QueryRow) bool { return yield(row, nil) }); err != nil {
			yield(QueryRow{}, err)
		}
	}
}

// run passes the rows to visit, until visit returns false.
func (q query) run(ctx context.Context, c *Client, sql string, visit func(QueryRow) bool) error {
	parameters, err := json.Marshal(q.parameters)
	if err != nil {
		return invalid("a parameter cannot be encoded as JSON: %v", err)
	}
	request := &pb.QueryRequest{
		Query: sql, ParametersJson: string(parameters), At: uint64(q.at), MaxRowsRead: q.maxRowsRead, Graph: q.graph,
	}
	var columns []string
	var count uint64
	var malformed error
	err = stream[pb.QueryResponse]{
		method:   "Query",
		position: func() uint64 { return count },
		once:     true,
		open: func(ctx context.Context, kv services) (grpc.ServerStreamingClient[pb.QueryResponse], error) {
			return kv.Query(ctx, request)
		},
		handle: func(batch *pb.QueryResponse) bool {
			if len(batch.Columns) > 0 {
				columns = batch.Columns
			}
			for _, text := range batch.RowsJson {
				row := QueryRow{Columns: columns}
				if json.Unmarshal([]byte(text), &row.Values) != nil || len(row.Values) != len(columns) {
					malformed = fmt.Errorf("the node sent a row that is not a JSON array of %d values", len(columns))
					return false
				}
				count++
				if !visit(row) {
					return false
				}
			}
			return true
		},
	}.run(ctx, c)
	if malformed != nil {
		return malformed
	}
	return err
}
