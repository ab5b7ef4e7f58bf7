// Sets, maps and lists.

package nodenomad

import (
	"context"
	"iter"
	"maps"
	"slices"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

// CollectionOption configures a [Set], [Map] or [List]. [At] and [Local] apply to its reads, and [BasedOn] to its
// updates. A [TTL] applies to the update that creates the collection.
type CollectionOption interface{ applyToCollection(*collection) }

type collectionOption func(*collection)

func (o collectionOption) applyToCollection(c *collection) { o(c) }
func (o atOption) applyToCollection(c *collection)         { c.at = Timestamp(o) }
func (t TTL) applyToCollection(c *collection)              { c.ttl = t }

// Local reads one node's replica, with the updates that this node has accepted. The read needs no quorum, and has no
// consistency guarantee.
func Local() CollectionOption { return collectionOption(func(c *collection) { c.local = true }) }

// BasedOn says that updates depend on a read at this timestamp, so that later changes count as concurrent. It is allowed
// only under a data class with writes=available.
func BasedOn(ts Timestamp) CollectionOption {
	return collectionOption(func(c *collection) { c.seen = ts })
}

// Set is a key that holds distinct members.
//
// Sets, maps and lists are safe for concurrent use, and Redis clients see the same data. A missing key counts as an empty
// collection, and [Client.Delete] deletes a whole one. An update is atomic, and has 1 to 1,000 elements. An iterator
// reads all pages at one timestamp, and an error ends it. Memory keys cannot hold collections.
type Set struct{ collection }

// Map is a key that holds fields with values. See [Set] for the rules of all collections.
type Map struct{ collection }

// List is a key that holds items in order. See [Set] for the rules of all collections.
type List struct{ collection }

// Field is an entry of a [Map].
type Field struct {
	Name  string
	Value []byte
}

// Set returns the set at a key. It sends no request.
func (c *Client) Set(key string, options ...CollectionOption) Set {
	return Set{c.collection(key, pb.CollectionType_COLLECTION_TYPE_SET, options)}
}

// Map returns the map at a key. It sends no request.
func (c *Client) Map(key string, options ...CollectionOption) Map {
	return Map{c.collection(key, pb.CollectionType_COLLECTION_TYPE_MAP, options)}
}

// List returns the list at a key. It sends no request.
func (c *Client) List(key string, options ...CollectionOption) List {
	return List{c.collection(key, pb.CollectionType_COLLECTION_TYPE_LIST, options)}
}

// Add adds members, and returns how many are new.
func (s Set) Add(ctx context.Context, members ...string) (int64, error) {
	return s.update(ctx, "Set.Add", pb.CollectionOperation_COLLECTION_OPERATION_SET_ADD, named(members...), 0)
}

// Remove removes members, and returns how many existed.
func (s Set) Remove(ctx context.Context, members ...string) (int64, error) {
	return s.update(ctx, "Set.Remove", pb.CollectionOperation_COLLECTION_OPERATION_SET_REMOVE, named(members...), 0)
}

// Contains reports whether the set has a member.
func (s Set) Contains(ctx context.Context, member string) (bool, error) {
	page, err := s.readOnce(ctx, "Set.Contains", &pb.CollectionReadRequest{Name: present([]byte(member))})
	return len(page.GetElements()) > 0, err
}

// Members iterates over the members, in no particular order.
func (s Set) Members(ctx context.Context) iter.Seq2[string, error] {
	return elements(ctx, s.collection, "Set.Members", func(e *pb.CollectionElement) string { return string(e.Name) })
}

// Put sets fields, and returns how many are new.
func (m Map) Put(ctx context.Context, fields map[string][]byte) (int64, error) {
	sorted := named(slices.Sorted(maps.Keys(fields))...)
	for _, field := range sorted {
		field.Value = fields[string(field.Name)]
	}
	return m.update(ctx, "Map.Put", pb.CollectionOperation_COLLECTION_OPERATION_MAP_PUT, sorted, 0)
}

// Remove deletes fields, and returns how many existed.
func (m Map) Remove(ctx context.Context, fields ...string) (int64, error) {
	return m.update(ctx, "Map.Remove", pb.CollectionOperation_COLLECTION_OPERATION_MAP_REMOVE, named(fields...), 0)
}

// Incr adds to the decimal integer in a field, and returns the sum. A missing field counts as 0.
func (m Map) Incr(ctx context.Context, field string, by int64) (int64, error) {
	return m.update(ctx, "Map.Incr", pb.CollectionOperation_COLLECTION_OPERATION_MAP_INCR, named(field), by)
}

// TurnOn sets fields to 1, and returns how many are new. With writes=available, it wins over a concurrent [Map.TurnOff].
func (m Map) TurnOn(ctx context.Context, flags ...string) (int64, error) {
	return m.update(ctx, "Map.TurnOn", pb.CollectionOperation_COLLECTION_OPERATION_MAP_TURN_ON, named(flags...), 0)
}

// TurnOff deletes fields that [Map.TurnOn] has set, and returns how many existed.
func (m Map) TurnOff(ctx context.Context, flags ...string) (int64, error) {
	return m.update(ctx, "Map.TurnOff", pb.CollectionOperation_COLLECTION_OPERATION_MAP_TURN_OFF, named(flags...), 0)
}

// Get returns the value of a field, or [ErrNotFound].
func (m Map) Get(ctx context.Context, field string) ([]byte, error) {
	page, err := m.readOnce(ctx, "Map.Get", &pb.CollectionReadRequest{Name: present([]byte(field))})
	if err != nil {
		return nil, err
	}
	if len(page.Elements) == 0 {
		return nil, ErrNotFound
	}
	return page.Elements[0].Value, nil
}

// Fields iterates over the fields, in no particular order.
func (m Map) Fields(ctx context.Context) iter.Seq2[Field, error] {
	convert := func(e *pb.CollectionElement) Field { return Field{string(e.Name), e.Value} }
	return elements(ctx, m.collection, "Map.Fields", convert)
}

// Push appends items, and returns the length of the list.
func (l List) Push(ctx context.Context, items ...[]byte) (int64, error) {
	return l.update(ctx, "List.Push", pb.CollectionOperation_COLLECTION_OPERATION_LIST_PUSH, unnamed(items), 0)
}

// PushFront adds items to the front, so that the last of them becomes the first. It returns the length of the list.
func (l List) PushFront(ctx context.Context, items ...[]byte) (int64, error) {
	return l.update(ctx, "List.PushFront", pb.CollectionOperation_COLLECTION_OPERATION_LIST_PUSH_FRONT, unnamed(items), 0)
}

// Items iterates over the items, in order.
func (l List) Items(ctx context.Context) iter.Seq2[[]byte, error] {
	return elements(ctx, l.collection, "List.Items", (*pb.CollectionElement).GetValue)
}

type collection struct {
	client *Client
	key    string
	kind   pb.CollectionType
	ttl    TTL
	at     Timestamp
	seen   Timestamp
	local  bool
}

func (c *Client) collection(key string, kind pb.CollectionType, options []CollectionOption) collection {
	created := collection{client: c, key: key, kind: kind}
	for _, option := range options {
		option.applyToCollection(&created)
	}
	return created
}

// Len returns the number of elements.
func (c collection) Len(ctx context.Context) (int64, error) {
	page, err := c.readOnce(ctx, "Len", &pb.CollectionReadRequest{Limit: 1})
	return int64(page.GetLength()), err
}

func (c collection) update(
	ctx context.Context, name string, operation pb.CollectionOperation, elements []*pb.CollectionElement, by int64,
) (_ int64, err error) {
	ctx, end := c.client.settings.hooks.call(ctx, name)
	defer func() { end(err) }()
	request := &pb.CollectionUpdateRequest{
		Key: []byte(c.key), Operation: operation, Elements: elements, By: by, Seen: uint64(c.seen),
	}
	if request.TtlMs, err = c.ttl.milliseconds(); err != nil {
		return 0, err
	}
	response, err := write[*pb.CollectionUpdateRequest, *pb.CollectionUpdateResponse]{
		method: "Update", call: services.Update, request: request, id: &request.Id,
	}.run(ctx, c.client)
	return response.GetResult(), err
}

func (c collection) readPage(ctx context.Context, request *pb.CollectionReadRequest) (*pb.CollectionReadResponse, error) {
	request.Key, request.Type, request.At, request.Local = []byte(c.key), c.kind, uint64(c.at), c.local
	return read(ctx, c.client, "Read", services.Read, request)
}

func (c collection) readOnce(
	ctx context.Context, name string, request *pb.CollectionReadRequest,
) (_ *pb.CollectionReadResponse, err error) {
	ctx, end := c.client.settings.hooks.call(ctx, name)
	defer func() { end(err) }()
	return c.readPage(ctx, request)
}

func elements[T any](
	ctx context.Context, c collection, name string, convert func(*pb.CollectionElement) T,
) iter.Seq2[T, error] {
	return func(yield func(T, error) bool) {
		ctx, end := c.client.settings.hooks.call(ctx, name)
		var err error
		defer func() { end(err) }()
		// Each loop has its own snapshot.
		c := c
		for page := new(pb.CollectionReadResponse); ; {
			if page, err = c.readPage(ctx, &pb.CollectionReadRequest{Cursor: page.NextCursor}); err != nil {
				var none T
				yield(none, err)
				return
			}
			for _, element := range page.Elements {
				if !yield(convert(element), nil) {
					return
				}
			}
			if page.NextCursor == 0 {
				return
			}
			if !c.local {
				c.at = Timestamp(page.At)
			}
		}
	}
}

func named(names ...string) []*pb.CollectionElement {
	elements := make([]*pb.CollectionElement, len(names))
	for i, name := range names {
		elements[i] = &pb.CollectionElement{Name: []byte(name)}
	}
	return elements
}

func unnamed(values [][]byte) []*pb.CollectionElement {
	elements := make([]*pb.CollectionElement, len(values))
	for i, value := range values {
		elements[i] = &pb.CollectionElement{Value: value}
	}
	return elements
}

// present returns a copy for an optional field, which protobuf would omit if it were nil.
func present(value []byte) []byte { return append([]byte{}, value...) }
