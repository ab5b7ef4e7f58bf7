// The requests for sets, maps and lists.

package main

import (
	"context"
	"errors"
	"fmt"
	"iter"

	nodenomad "nodenomad.invalid/sdk/go"
)

func (c *client) update(ctx context.Context, q request) (int64, error) {
	var names []string
	var values [][]byte
	fields := map[string][]byte{}
	for _, element := range q.Elements {
		names = append(names, string(element.Name))
		values = append(values, []byte(element.Value))
		fields[string(element.Name)] = []byte(element.Value)
	}
	switch key := string(q.Key); q.Operation {
	case "set_add":
		return c.Set(key, q.ttl()).Add(ctx, names...)
	case "set_remove":
		return c.Set(key, q.ttl()).Remove(ctx, names...)
	case "map_put":
		return c.Map(key, q.ttl()).Put(ctx, fields)
	case "map_remove":
		return c.Map(key, q.ttl()).Remove(ctx, names...)
	case "map_incr":
		return c.Map(key, q.ttl()).Incr(ctx, names[0], q.By)
	case "list_push":
		return c.List(key, q.ttl()).Push(ctx, values...)
	case "list_push_front":
		return c.List(key, q.ttl()).PushFront(ctx, values...)
	}
	return 0, fmt.Errorf("unknown operation %q", q.Operation)
}

func (c *client) read(ctx context.Context, q request) ([]object, error) {
	member := func(name string) object { return object{"name": latin1(name)} }
	field := func(f nodenomad.Field) object { return object{"name": latin1(f.Name), "value": latin1(f.Value)} }
	switch key := string(q.Key); {
	case q.Type == "set" && q.Name != nil:
		if found, err := c.Set(key).Contains(ctx, q.name()); !found {
			return []object{}, err
		}
		return []object{member(q.name())}, nil
	case q.Type == "map" && q.Name != nil:
		value, err := c.Map(key).Get(ctx, q.name())
		if errors.Is(err, nodenomad.ErrNotFound) {
			return []object{}, nil
		}
		return []object{field(nodenomad.Field{Name: q.name(), Value: value})}, err
	case q.Type == "set":
		return encodeAll(c.Set(key).Members(ctx), member)
	case q.Type == "map":
		return encodeAll(c.Map(key).Fields(ctx), field)
	default:
		return encodeAll(c.List(key).Items(ctx), func(item []byte) object { return object{"value": latin1(item)} })
	}
}

func (c *client) length(ctx context.Context, q request) (int64, error) {
	switch key := string(q.Key); q.Type {
	case "set":
		return c.Set(key).Len(ctx)
	case "map":
		return c.Map(key).Len(ctx)
	default:
		return c.List(key).Len(ctx)
	}
}

func encodeAll[T any](elements iter.Seq2[T, error], encode func(T) object) ([]object, error) {
	encoded := []object{}
	for element, err := range elements {
		if err != nil {
			return nil, err
		}
		encoded = append(encoded, encode(element))
	}
	return encoded, nil
}
