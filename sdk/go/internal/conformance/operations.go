// The requests that read and write data.

package main

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strconv"

	nodenomad "nodenomad.invalid/sdk/go"
)

func (c *client) execute(ctx context.Context, q request) (object, error) {
	switch key := string(q.Key); q.Op {
	case "get":
		options := []nodenomad.GetOption{nodenomad.At(q.At)}
		if q.Stale {
			options = append(options, nodenomad.Stale())
		}
		row, err := c.Get(ctx, key, options...)
		if errors.Is(err, nodenomad.ErrNotFound) {
			return object{"row": nil}, nil
		}
		return object{"row": encodeRow(&row)}, err
	case "put":
		options := []nodenomad.PutOption{q.ttl()}
		for _, condition := range q.If {
			options = append(options, condition.convert())
		}
		ts, err := c.Put(ctx, key, []byte(q.Value), options...)
		return conditional(object{"ts": decimal(ts)}, err)
	case "delete":
		var conditions []nodenomad.Condition
		for _, condition := range q.If {
			conditions = append(conditions, condition.convert())
		}
		result, err := c.Delete(ctx, key, conditions...)
		return conditional(object{"ts": decimal(result.Timestamp), "existed": result.Existed}, err)
	case "incr":
		result, err := c.Incr(ctx, key, q.By)
		return object{"value": decimal(result.Sum), "ts": decimal(result.Timestamp)}, err
	case "snapshot":
		at, err := c.Snapshot(ctx)
		return object{"at": decimal(at)}, err
	case "txn":
		return c.txn(ctx, q)
	case "transaction":
		return c.transaction(ctx, q.Body)
	case "batch":
		var options []nodenomad.BatchOption
		if q.GroupSize > 0 {
			options = append(options, nodenomad.GroupSize(q.GroupSize))
		}
		return nil, c.Batch(ctx, slices.Values(convertOps(q.Operations)), options...)
	case "range":
		return collect(c.Range(ctx, q.keys(), q.rangeOptions()...))
	case "events":
		return c.takeEvents(), nil
	}
	return nil, fmt.Errorf("unknown request %q", q.Op)
}

func conditional(response object, err error) (object, error) {
	if failed, ok := errors.AsType[*nodenomad.ConditionError](err); ok {
		return object{"done": false, "current": encodeRow(failed.Current)}, nil
	}
	response["done"] = err == nil
	return response, err
}

func collect(rows iter.Seq2[nodenomad.Row, error]) (object, error) {
	encoded := []object{}
	for row, err := range rows {
		if err != nil {
			return nil, err
		}
		encoded = append(encoded, encodeRow(&row))
	}
	return object{"rows": encoded}, nil
}

func (c *client) txn(ctx context.Context, q request) (object, error) {
	txn := nodenomad.Txn{If: map[string]nodenomad.Condition{}, Then: convertOps(q.Then), Else: convertOps(q.Else)}
	for _, condition := range q.If {
		txn.If[string(condition.Key)] = condition.convert()
	}
	result, err := c.Txn(ctx, txn)
	results := []object{}
	for _, r := range result.Results {
		results = append(results, object{"row": encodeRow(r.Row), "existed": r.Existed, "value": decimal(r.Sum)})
	}
	return object{"done": result.Held, "ts": decimal(result.Timestamp), "results": results}, err
}

func (c *client) transaction(ctx context.Context, body []request) (object, error) {
	runs, results := 0, make([]object, len(body))
	_, err := c.Transact(ctx, func(ctx context.Context, tx *nodenomad.Tx) (err error) {
		runs++
		for i, step := range body {
			if results[i], err = c.step(ctx, tx, step, runs); err != nil {
				return err
			}
		}
		return nil
	})
	return object{"runs": runs, "results": results}, err
}

func (c *client) step(ctx context.Context, tx *nodenomad.Tx, q request, run int) (_ object, err error) {
	switch key := string(q.Key); q.Op {
	case "get":
		row, err := tx.Get(ctx, key)
		if errors.Is(err, nodenomad.ErrNotFound) {
			return object{"value": nil}, nil
		}
		return object{"value": latin1(row.Value)}, err
	case "range":
		return collect(tx.Range(ctx, q.keys(), q.rangeOptions()...))
	case "put":
		err = tx.Put(key, []byte(q.Value), q.ttl())
	case "delete":
		err = tx.Delete(key)
	case "add":
		err = add(ctx, tx, key, q.By)
	case "interfere":
		if run == 1 {
			_, err = c.Put(ctx, key, []byte(q.Value))
		}
	case "fail":
		err = errors.New("the closure failed")
	default:
		err = fmt.Errorf("unknown step %q", q.Op)
	}
	return object{}, err
}

func add(ctx context.Context, tx *nodenomad.Tx, key string, by int64) error {
	var current int64
	row, err := tx.Get(ctx, key)
	if err == nil {
		current, err = strconv.ParseInt(string(row.Value), 10, 64)
	}
	if err != nil && !errors.Is(err, nodenomad.ErrNotFound) {
		return err
	}
	return tx.Put(key, strconv.AppendInt(nil, current+by, 10))
}
