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
		if q.SkipRenewal {
			options = append(options, nodenomad.SkipRenewal())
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
		ts, err := c.Put(ctx, key, q.value(), options...)
		return conditional(object{"ts": decimal(ts)}, err)
	case "delete":
		var conditions []nodenomad.Condition
		for _, condition := range q.If {
			conditions = append(conditions, condition.convert())
		}
		result, err := c.Delete(ctx, key, conditions...)
		return conditional(object{"ts": decimal(result.Timestamp), "existed": result.Existed}, err)
	case "incr":
		if bounds := q.bounds(); bounds != nil {
			result, err := c.IncrWithin(ctx, key, q.By, q.ttl(), bounds...)
			return object{"value": decimal(result.Sum), "ts": decimal(result.Timestamp)}, err
		}
		result, err := c.IncrWithTTL(ctx, key, q.By, q.ttl())
		return object{"value": decimal(result.Sum), "ts": decimal(result.Timestamp)}, err
	case "snapshot":
		at, err := c.Snapshot(ctx)
		return object{"at": decimal(at)}, err
	case "txn":
		return c.txn(ctx, q)
	case "transaction":
		return c.transaction(ctx, q.Body)
	case "create_feed", "find_feed", "delete_feed", "consume":
		return c.useFeed(ctx, q)
	case "batch":
		var options []nodenomad.BatchOption
		if q.GroupSize > 0 {
			options = append(options, nodenomad.GroupSize(q.GroupSize))
		}
		return nil, c.Batch(ctx, slices.Values(convertOps(q.Operations)), options...)
	case "range":
		return collect(c.Range(ctx, q.keys(), q.rangeOptions()...))
	case "get_many":
		rows, err := c.GetMany(ctx, texts(q.Keys), nodenomad.At(q.At))
		encoded := []object{}
		for _, row := range rows {
			encoded = append(encoded, encodeRow(row))
		}
		return object{"rows": encoded}, err
	case "count":
		count, err := c.Count(ctx, q.keys())
		return object{"count": count}, err
	case "delete_prefix":
		deletion, err := c.DeletePrefix(ctx, string(q.Prefix))
		return object{"deleted": deletion.Deleted}, err
	case "expire":
		if q.Persist {
			existed, err := c.Persist(ctx, key)
			return object{"existed": existed}, err
		}
		existed, err := c.Expire(ctx, key, q.ttl())
		return object{"existed": existed}, err
	case "query":
		return c.query(ctx, q.Query)
	case "update":
		result, err := c.update(ctx, q)
		return object{"result": decimal(result)}, err
	case "read":
		elements, err := c.read(ctx, q)
		return object{"elements": elements}, err
	case "length":
		length, err := c.length(ctx, q)
		return object{"length": length}, err
	case "lock":
		return c.lock(ctx, q)
	case "register":
		return c.register(ctx, q)
	case "holder":
		holder, err := c.LockHolder(ctx, q.name())
		return encodeHolder(holder), err
	case "publish":
		receivers, err := c.Publish(ctx, string(q.Channel), []byte(q.Message))
		return object{"receivers": receivers}, err
	case "watch", "observe", "subscribe":
		return nil, c.startWatch(ctx, q)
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

// query scans all rows into the same variables.
func (c *client) query(ctx context.Context, sql string) (object, error) {
	rows := [][]any{}
	var destinations []any
	for row, err := range c.Query(ctx, sql) {
		for len(destinations) < len(row.Columns) {
			destinations = append(destinations, new(any))
		}
		if err == nil {
			err = row.Scan(destinations...)
		}
		if err != nil {
			return nil, err
		}
		columns := make([]any, len(destinations))
		for i, destination := range destinations {
			switch value := (*destination.(*any)).(type) {
			case nil:
			case float64:
				columns[i] = strconv.FormatFloat(value, 'f', -1, 64)
			default:
				columns[i] = fmt.Sprint(value)
			}
		}
		rows = append(rows, columns)
	}
	return object{"rows": rows}, nil
}

func (c *client) txn(ctx context.Context, q request) (object, error) {
	txn := nodenomad.Txn{If: map[string]nodenomad.Condition{}, Then: convertOps(q.Then), Else: convertOps(q.Else)}
	if q.Fence != "" {
		lock, err := c.runner.lockOf(q.Fence)
		if err != nil {
			return nil, err
		}
		txn.If = lock.Fence()
	}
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
	ts, err := c.Transact(ctx, func(ctx context.Context, tx *nodenomad.Tx) (err error) {
		runs++
		for i, step := range body {
			if results[i], err = c.step(ctx, tx, step, runs); err != nil {
				return err
			}
		}
		return nil
	})
	return object{"runs": runs, "results": results, "ts": decimal(ts)}, err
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
		if q.KeepTTL {
			return object{}, tx.PutKeepingTTL(key, q.value(), q.ttl())
		}
		err = tx.Put(key, q.value(), q.ttl())
	case "get_many":
		rows, err := tx.GetMany(ctx, texts(q.Keys))
		values := make([]any, len(rows))
		for i, row := range rows {
			if row != nil {
				values[i] = latin1(row.Value)
			}
		}
		return object{"values": values}, err
	case "add_blindly":
		err = tx.Add(key, q.By, q.bounds()...)
	case "delete":
		err = tx.Delete(key)
	case "add":
		err = add(ctx, tx, key, q.By)
	case "fence":
		var lock *nodenomad.Lock
		if lock, err = c.runner.lockOf(q.Lease); err == nil {
			err = tx.Require(ctx, lock)
		}
	case "interfere":
		if run == 1 {
			_, err = c.Put(ctx, key, q.value())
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
