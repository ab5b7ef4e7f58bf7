// Watches, observations of a lock, and subscriptions.

package main

import (
	"context"
	"errors"
	"iter"
	"time"

	nodenomad "nodenomad.invalid/sdk/go"
)

// watch hands the events of a loop to the requests that read them.
type watch struct {
	events chan []object
	// err is valid once events is closed.
	err    error
	cancel context.CancelFunc
}

func (c *client) startWatch(ctx context.Context, q request) error {
	ctx, cancel := context.WithCancel(ctx)
	w := &watch{events: make(chan []object), cancel: cancel}
	switch q.Op {
	case "watch":
		go forward(ctx, w, c.Watch(ctx, q.keys(), append(q.watchOptions(), nodenomad.After(q.After))...), encodeEvent)
	case "observe":
		go forward(ctx, w, c.ObserveLock(ctx, q.name()), func(h *nodenomad.Holder) []object { return []object{encodeHolder(h)} })
	case "subscribe":
		subscription, err := c.Subscribe(ctx, nodenomad.Channels{Names: texts(q.Channels), Patterns: texts(q.Patterns)})
		if err != nil {
			cancel()
			return err
		}
		go forward(ctx, w, messages(ctx, subscription), func(message object) []object { return []object{message} })
	}
	c.runner.watches.Store(q.Watch, w)
	return nil
}

func forward[T any](ctx context.Context, w *watch, events iter.Seq2[T, error], encode func(T) []object) {
	defer close(w.events)
	for event, err := range events {
		if w.err = err; err != nil {
			return
		}
		select {
		case w.events <- encode(event):
		case <-ctx.Done():
		}
	}
}

func encodeEvent(event nodenomad.Event) (changes []object) {
	for _, c := range event.Changes {
		changes = append(changes, object{
			"key": latin1(c.Key), "kind": c.Kind.String(), "value": latin1(c.Value), "ts": decimal(event.Timestamp),
		})
		if c.Previous != nil {
			changes[len(changes)-1]["previous"] = latin1(c.Previous)
		}
	}
	return changes
}

func messages(ctx context.Context, subscription *nodenomad.Subscription) iter.Seq2[object, error] {
	return func(yield func(object, error) bool) {
		defer subscription.Close()
		for {
			m, err := subscription.Next(ctx)
			encoded := object{"channel": latin1(m.Channel), "message": latin1(m.Value), "pattern": latin1(m.Pattern)}
			if errors.Is(err, nodenomad.ErrGap) {
				encoded, err = object{"gap": true}, nil
			}
			if !yield(encoded, err) {
				return
			}
		}
	}
}

func (w *watch) next(count int, waitMs *int) (object, error) {
	var timeout <-chan time.Time
	if waitMs != nil {
		timeout = time.After(milliseconds(*waitMs))
	}
	changes := []object{}
	for len(changes) < count {
		select {
		case event, ok := <-w.events:
			if !ok {
				return nil, w.err
			}
			changes = append(changes, event...)
		case <-timeout:
			return object{"changes": changes}, nil
		}
	}
	return object{"changes": changes}, nil
}
