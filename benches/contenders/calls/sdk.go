package main

import (
	"context"
	"crypto/rand"
	"errors"
	"iter"
	"slices"
	"time"

	nodenomad "nodenomad.invalid/sdk/go"
)

// followFeed is nil if the SDK has no feeds.
var followFeed func(ctx context.Context, client *nodenomad.Client, name string) (int, error)

// sum adds up the sizes of a stream's items.
func sum[T any](items iter.Seq2[T, error], size func(T) int) (total int, _ error) {
	for item, err := range items {
		if err != nil {
			return total, err
		}
		total += size(item)
	}
	return total, nil
}

func count[T any](items iter.Seq2[T, error]) (int, error) {
	return sum(items, func(T) int { return 1 })
}

func connectNodeNomad(contextFile string) setup {
	client := must(nodenomad.Connect(context.Background(), must(nodenomad.LoadConfig(contextFile))))
	return func(ctx context.Context, r *request, _ int) (_ call, err error) {
		c := sdkCalls{Client: client, request: r, value: []byte(r.Value)}
		if r.TTLSeconds > 0 {
			c.putOptions = append(c.putOptions, c.ttl())
		}
		if r.Call == "publish" {
			if c.subscription, err = client.Subscribe(ctx, nodenomad.Channels{Names: r.Keys[0]}); err == nil {
				context.AfterFunc(ctx, c.subscription.Close)
			}
		}
		return c.call, err
	}
}

type sdkCalls struct {
	*nodenomad.Client
	request      *request
	value        []byte
	putOptions   []nodenomad.PutOption
	subscription *nodenomad.Subscription
}

func (c *sdkCalls) ttl() nodenomad.TTL {
	return nodenomad.TTL(time.Duration(c.request.TTLSeconds) * time.Second)
}

func (c *sdkCalls) puts(keys []string) (puts []nodenomad.Op) {
	for _, key := range keys {
		puts = append(puts, nodenomad.PutOp(key, c.value))
	}
	return puts
}

func (c *sdkCalls) call(ctx context.Context, keys []string) (int, error) {
	switch key, r := keys[0], c.request; r.Call {
	case "put":
		return done(c.Put(ctx, key, c.value, c.putOptions...))
	case "get":
		row, err := c.Get(ctx, key)
		return len(row.Value), err
	case "put-delete":
		_, putErr := c.Put(ctx, key, c.value)
		_, err := c.Delete(ctx, key)
		return 0, errors.Join(putErr, err)
	case "cas":
		return done(c.Put(ctx, key, c.value, nodenomad.IfValue(c.value)))
	case "expire":
		return done(c.Expire(ctx, key, c.ttl()))
	case "incr":
		return done(c.Incr(ctx, key, 1))
	case "get-many":
		rows, err := c.GetMany(ctx, keys)
		return len(rows), err
	case "batch":
		return 0, c.Batch(ctx, slices.Values(c.puts(keys)))
	case "range":
		return count(c.Range(ctx, nodenomad.Prefix(key)))
	case "count":
		rows, err := c.Count(ctx, nodenomad.Prefix(key))
		return int(rows), err
	case "delete-prefix":
		return done(c.DeletePrefix(ctx, key))
	case "txn":
		return done(c.Txn(ctx, nodenomad.Txn{If: map[string]nodenomad.Condition{key: nodenomad.IfExists()}, Then: c.puts(keys)}))
	case "update":
		return done(c.Transact(ctx, func(ctx context.Context, tx *nodenomad.Tx) (err error) {
			for _, key := range keys {
				_, getErr := tx.Get(ctx, key)
				err = errors.Join(err, getErr, tx.Put(key, c.value))
			}
			return err
		}))
	case "set-add":
		return done(c.Set(key).Add(ctx, rand.Text()))
	case "set-members":
		return count(c.Set(key).Members(ctx))
	case "map-put":
		return done(c.Map(key).Put(ctx, map[string][]byte{r.Text: []byte(rand.Text())}))
	case "map-get":
		value, err := c.Map(key).Get(ctx, r.Text)
		return len(value), err
	case "list-push":
		return done(c.List(key).Push(ctx, c.value))
	case "list-items":
		return count(c.List(key).Items(ctx))
	case "query":
		return count(c.Query(ctx, r.Text))
	case "cypher":
		return count(c.Graph(key).Query(ctx, r.Text))
	case "put-vertex":
		return 0, c.Graph(key).PutVertex(ctx, nodenomad.Vertex{ID: rand.Text(), Properties: map[string]any{"text": r.Value}})
	case "put-edge":
		return 0, c.Graph(key).PutEdge(ctx, nodenomad.Edge{EdgeID: nodenomad.EdgeID{From: r.Text, Type: "likes", To: r.Text}}, 0)
	case "publish":
		if _, err := c.Publish(ctx, key, c.value); err != nil {
			return 0, err
		}
		message, err := c.subscription.Next(ctx)
		return len(message.Value), err
	case "lock":
		lock, err := c.Lock(ctx, key)
		if err != nil {
			return 0, err
		}
		return 0, lock.Unlock(ctx)
	case "register":
		registration, err := c.Register(ctx, key, c.value)
		if err != nil {
			return 0, err
		}
		return 0, registration.Deregister(ctx)
	case "watch":
		events := c.Watch(ctx, nodenomad.Prefix(key), nodenomad.After(nodenomad.Timestamp(r.After)), nodenomad.UntilCaughtUp())
		return sum(events, func(event nodenomad.Event) int { return len(event.Changes) })
	case "feed":
		if followFeed != nil {
			return followFeed(ctx, c.Client, key)
		}
	}
	return 0, errUnknownCall
}
