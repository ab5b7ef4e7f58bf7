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

// QueryOption configures [Client.Query]. See [Param], [At], [MaxRowsRead], [OnWarning] and [Strict].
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

// OnWarning calls report for each of the query's warnings, after the last row and in the goroutine that iterates. A
// query that fails, or whose loop ends early, reports none.
func OnWarning(report func(QueryWarning)) QueryOption {
	return queryOption(func(q *query) { q.onWarning = report })
}

// Strict makes a query that has a warning fail with [ErrInvalid] after its rows.
func Strict() QueryOption {
	return queryOption(func(q *query) { q.strict = true })
}

// QueryWarning is a probable mistake in a query, such as a field that no row has. It does not change the rows.
type QueryWarning struct {
	// Kind is unknown_field, type_mismatch, never_true or empty_prefix. Later releases can add kinds.
	Kind string
	// Message says what was found. The wording can change between releases.
	Message string
	// Hint says what to write instead. It can be empty.
	Hint string
}

type query struct {
	parameters  map[string]any
	at          Timestamp
	maxRowsRead uint64
	graph       string
	strict      bool
	onWarning   func(QueryWarning)
}

// QueryRow is one row of a query's result.
type QueryRow struct {
	// Columns holds the names of the columns. All rows of a result share it.
	Columns []string
	// Values holds the JSON value of each column.
	Values []json.RawMessage
}

// Scan replaces the destinations with the columns, which it decodes like [json.Unmarshal]. A null stores the zero value.
// In an interface, a number is a float64, except that an integer beyond ±2^53 is an int64. A number whose digits
// neither can hold is a [json.Number].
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
		Strict: q.strict,
	}
	var columns []string
	var count uint64
	var malformed error
	var warnings []*pb.QueryWarning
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
			warnings = batch.Warnings
			return true
		},
	}.run(ctx, c)
	if malformed != nil {
		return malformed
	}
	// Reporting them only now keeps a retry from repeating them.
	if err == nil && q.onWarning != nil {
		for _, warning := range warnings {
			q.onWarning(QueryWarning{Kind: warning.Kind, Message: warning.Message, Hint: warning.Hint})
		}
	}
	return err
}
