// Command conformance translates the requests of the conformance harness into calls of the SDK.
// sdk/conformance/README.md describes the protocol.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"sync"

	nodenomad "nodenomad.invalid/sdk/go"
)

func main() {
	var r runner
	var output sync.Mutex
	decoder, encoder := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for {
		var q request
		if err := decoder.Decode(&q); err == io.EOF {
			return
		} else if err != nil {
			log.Fatalf("cannot read a request: %v", err)
		}
		go func() {
			response, err := r.execute(context.Background(), q)
			if accepted, ok := errors.AsType[*nodenomad.AcceptedError](err); ok {
				response, err = object{"done": true, "accepted": accepted.Copies}, nil
			}
			if response == nil {
				response = object{}
			}
			if response["id"] = q.ID; err != nil {
				response["error"] = encodeError(err)
			}
			output.Lock()
			defer output.Unlock()
			if err := encoder.Encode(response); err != nil {
				log.Fatalf("cannot write a response: %v", err)
			}
		}()
	}
}

// runner holds the clients, watches and leases by name.
type runner struct{ clients, watches, leases sync.Map }

// client is an SDK client with the events that its hooks have reported.
type client struct {
	*nodenomad.Client
	runner             *runner
	mu                 sync.Mutex
	attempts, breakers []object
}

func (r *runner) execute(ctx context.Context, q request) (object, error) {
	switch q.Op {
	case "connect":
		c, err := r.connect(ctx, q)
		if err == nil {
			if old, ok := r.clients.Swap(q.Client, c); ok {
				err = old.(*client).Close()
			}
		}
		return nil, err
	case "close":
		if c, ok := r.clients.LoadAndDelete(q.Client); ok {
			return nil, c.(*client).Close()
		}
		return nil, nil
	case "next":
		if w, ok := r.watches.Load(q.Watch); ok {
			return w.(*watch).next(q.Count, q.WaitMs)
		}
		return nil, fmt.Errorf("there is no watch %q", q.Watch)
	case "unwatch":
		if w, ok := r.watches.LoadAndDelete(q.Watch); ok {
			w.(*watch).cancel()
		}
		return nil, nil
	case "release", "lost", "proclaim":
		return r.useLease(ctx, q)
	}
	c, ok := r.clients.Load(q.Client)
	if !ok {
		return nil, fmt.Errorf("there is no client %q", q.Client)
	}
	return c.(*client).execute(ctx, q)
}

func (r *runner) connect(ctx context.Context, q request) (*client, error) {
	config, err := nodenomad.LoadConfig(q.Context)
	if err != nil {
		return nil, err
	}
	c := &client{runner: r}
	record := func(list *[]object, event object) {
		c.mu.Lock()
		defer c.mu.Unlock()
		*list = append(*list, event)
	}
	options := []nodenomad.Option{nodenomad.WithHooks(nodenomad.Hooks{
		Attempt: func(_ context.Context, a nodenomad.Attempt) {
			record(&c.attempts, object{"method": strings.ToLower(a.Method), "gateway": a.Gateway, "ok": a.Err == nil})
		},
		Breaker: func(gateway string, open bool) { record(&c.breakers, object{"gateway": gateway, "open": open}) },
	})}
	add := func(given bool, option nodenomad.Option) {
		if given {
			options = append(options, option)
		}
	}
	add(q.Discovery != nil && !*q.Discovery, nodenomad.WithoutDiscovery())
	add(q.Gzip, nodenomad.WithCompression())
	add(q.TimeoutMs > 0, nodenomad.WithTimeout(milliseconds(q.TimeoutMs)))
	add(q.AttemptTimeoutMs > 0, nodenomad.WithAttemptTimeout(milliseconds(q.AttemptTimeoutMs)))
	add(q.BreakerThreshold > 0, nodenomad.WithBreakerThreshold(q.BreakerThreshold))
	add(q.BreakerCooldownMs > 0, nodenomad.WithBreakerCooldown(milliseconds(q.BreakerCooldownMs)))
	c.Client, err = nodenomad.Connect(ctx, config, options...)
	return c, err
}

func (c *client) takeEvents() object {
	c.mu.Lock()
	defer c.mu.Unlock()
	events := object{"attempts": append([]object{}, c.attempts...), "breakers": append([]object{}, c.breakers...)}
	c.attempts, c.breakers = nil, nil
	return events
}
