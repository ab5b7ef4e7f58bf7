// The JSON messages of the harness, and their conversion to the SDK's types.

package main

import (
	"encoding/json"
	"errors"
	"strconv"
	"time"

	nodenomad "nodenomad.invalid/sdk/go"
)

// latin1 holds bytes. In JSON, each byte is one code point.
type latin1 string

func (l latin1) MarshalText() ([]byte, error) {
	runes := make([]rune, len(l))
	for i := range runes {
		runes[i] = rune(l[i])
	}
	return []byte(string(runes)), nil
}

func (l *latin1) UnmarshalText(text []byte) error {
	raw := make([]byte, 0, len(text))
	for _, r := range string(text) {
		raw = append(raw, byte(r))
	}
	*l = latin1(raw)
	return nil
}

// request is a request, an operation or a step of a transaction.
type request struct {
	ID     json.RawMessage
	Op     string
	Client string

	Context           string
	Discovery         *bool
	Gzip              bool
	TimeoutMs         int `json:"timeout_ms"`
	AttemptTimeoutMs  int `json:"attempt_timeout_ms"`
	BreakerThreshold  int `json:"breaker_threshold"`
	BreakerCooldownMs int `json:"breaker_cooldown_ms"`

	Key         latin1
	Value       *latin1
	TTLMs       int                 `json:"ttl_ms"`
	By          int64               `json:",string"`
	Min, Max    *int64              `json:",string"`
	KeepTTL     bool                `json:"keep_ttl"`
	At, After   nodenomad.Timestamp `json:",string"`
	Stale       bool
	SkipRenewal bool `json:"skip_renewal"`
	Persist     bool
	If          conditions

	Then, Else, Body, Operations []request
	GroupSize                    int `json:"group_size"`

	Range    *struct{ Prefix, Start, End latin1 }
	Limit    int
	Reverse  bool
	KeysOnly bool `json:"keys_only"`
	Watch    string
	Count    int
	WaitMs   *int `json:"wait_ms"`

	Keys   []latin1
	Prefix latin1
	Query  string

	Operation, Type string
	Elements        []struct{ Name, Value latin1 }
	Name            *latin1

	Feed     string
	KeepMs   int `json:"keep_ms"`
	Commits  int
	Previous bool

	Lease, Fence       string
	Channel, Message   latin1
	Channels, Patterns []latin1
}

type condition struct {
	Key    latin1
	Exists *bool
	Value  *latin1
	TS     nodenomad.Timestamp `json:",string"`
}

// conditions is a list in a transaction, and a single object in a put or delete.
type conditions []condition

func (c *conditions) UnmarshalJSON(text []byte) error {
	if text[0] != '{' {
		return json.Unmarshal(text, (*[]condition)(c))
	}
	*c = make(conditions, 1)
	return json.Unmarshal(text, &(*c)[0])
}

func (c condition) convert() nodenomad.Condition {
	switch {
	case c.Exists != nil && *c.Exists:
		return nodenomad.IfExists()
	case c.Exists != nil:
		return nodenomad.IfAbsent()
	case c.Value != nil:
		return nodenomad.IfValue([]byte(*c.Value))
	}
	return nodenomad.IfTimestamp(c.TS)
}

func milliseconds(ms int) time.Duration { return time.Duration(ms) * time.Millisecond }

func (r request) ttl() nodenomad.TTL { return nodenomad.TTL(milliseconds(r.TTLMs)) }

func (r request) keys() nodenomad.KeyRange {
	if r.Range == nil && r.Key != "" {
		return nodenomad.SingleKey(string(r.Key))
	}
	if r.Range == nil {
		return nodenomad.KeyRange{}
	}
	bounds := nodenomad.KeyRange{Start: string(r.Range.Start), End: string(r.Range.End)}
	return nodenomad.Prefix(string(r.Range.Prefix)).Intersect(bounds)
}

func (r request) bounds() (bounds []nodenomad.Bound) {
	if r.Min != nil {
		bounds = append(bounds, nodenomad.Min(*r.Min))
	}
	if r.Max != nil {
		bounds = append(bounds, nodenomad.Max(*r.Max))
	}
	return bounds
}

func (r request) rangeOptions() []nodenomad.RangeOption {
	options := []nodenomad.RangeOption{nodenomad.At(r.At), nodenomad.Limit(r.Limit)}
	if r.Reverse {
		options = append(options, nodenomad.Reverse())
	}
	if r.KeysOnly {
		options = append(options, nodenomad.KeysOnly())
	}
	return options
}

func (r request) value() []byte {
	if r.Value == nil {
		return nil
	}
	return []byte(*r.Value)
}

func (r request) name() string {
	if r.Name == nil {
		return ""
	}
	return string(*r.Name)
}

func texts(list []latin1) (converted []string) {
	for _, text := range list {
		converted = append(converted, string(text))
	}
	return converted
}

func convertOps(requests []request) []nodenomad.Op {
	ops := make([]nodenomad.Op, len(requests))
	for i, r := range requests {
		switch key := string(r.Key); r.Op {
		case "get":
			ops[i] = nodenomad.GetOp(key)
		case "put":
			ops[i] = nodenomad.PutOp(key, r.value(), r.ttl())
			if r.KeepTTL {
				ops[i] = nodenomad.PutKeepingTTLOp(key, r.value(), r.ttl())
			}
		case "delete":
			ops[i] = nodenomad.DeleteOp(key)
		case "incr":
			ops[i] = nodenomad.IncrWithinOp(key, r.By, r.ttl(), r.bounds()...)
		}
	}
	return ops
}

type object = map[string]any

func decimal[T int64 | uint64 | nodenomad.Timestamp](n T) string {
	return strconv.FormatInt(int64(n), 10)
}

func encodeRow(row *nodenomad.Row) object {
	if row == nil {
		return nil
	}
	var expiresAtMs int64
	if !row.ExpiresAt.IsZero() {
		expiresAtMs = row.ExpiresAt.UnixMilli()
	}
	return object{
		"key": latin1(row.Key), "value": latin1(row.Value),
		"ts": decimal(row.Timestamp), "expires_at_ms": decimal(expiresAtMs), "collection": row.Collection,
	}
}

func encodeError(err error) object {
	encoded := object{"message": err.Error(), "outcome": "nothing_changed"}
	if errors.Is(err, nodenomad.ErrUnknownOutcome) {
		encoded["outcome"] = "unknown"
	}
	if failure, ok := errors.AsType[*nodenomad.Error](err); ok && failure.Code != "" {
		encoded["code"], encoded["request_id"] = failure.Code, failure.RequestID
		for name, value := range map[string]string{"reason": failure.Reason, "schema": failure.Schema, "field": failure.Field} {
			if value != "" {
				encoded[name] = value
			}
		}
	}
	if _, ok := errors.AsType[*nodenomad.SchemaViolationError](err); ok {
		encoded["type"] = "schema_violation"
	} else if _, ok := errors.AsType[*nodenomad.DuplicateError](err); ok {
		encoded["type"] = "duplicate"
	} else if errors.Is(err, nodenomad.ErrIncompleteBatch) {
		encoded["type"] = "incomplete_batch"
	} else if errors.Is(err, nodenomad.ErrBoundExceeded) {
		encoded["type"] = "bound_exceeded"
	} else if errors.Is(err, nodenomad.ErrLeaseLost) {
		encoded["type"] = "lock_lost"
	} else if errors.Is(err, nodenomad.ErrFeedBroken) {
		encoded["type"] = "feed_broken"
	} else if errors.Is(err, nodenomad.ErrFeedMoved) {
		encoded["type"] = "feed_moved"
	}
	return encoded
}
