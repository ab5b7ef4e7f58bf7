package main

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"strconv"
)

// A step is the text of REST requests or Redis commands, or a gRPC request in JSON. It can contain two placeholders, which
// each call replaces with twelve digits. The length of an encoded request therefore stays valid.
type step struct {
	Text    string
	Replies int
	// Method is the name of a gRPC method, such as `Kv.Put`.
	Method string
}

var (
	// A number below the request's choices. redis-benchmark has the same placeholder.
	choicePlaceholder = []byte("__rand_int__")
	// Any number, for new members and changing values.
	noisePlaceholder = []byte("__rand_any__")
)

// A connection sends the steps of one caller. It avoids client libraries, which would take CPU time from the servers.
type connection interface {
	encode(step) ([]byte, error)
	// exchange returns the size of the replies.
	exchange(step, []byte) (int, error)
	// subscribe waits for the confirmation, and returns a function that waits for the next message.
	subscribe(step) (func() (int, error), error)
}

func plainProtocols() setup {
	channels, records := grpcChannels{}, &ycsbRecords{}
	return func(ctx context.Context, r *request, caller int) (call, error) {
		address := r.Addresses[caller%len(r.Addresses)]
		switch r.Call {
		case "grpc":
			return replay(r, func() (connection, error) { return channels.open(ctx, r, caller) })
		case "rest":
			return replay(r, func() (connection, error) {
				s, err := dial(ctx, address)
				return restConnection{s}, err
			})
		case "redis":
			return replay(r, func() (connection, error) {
				s, err := dial(ctx, address)
				return redisConnection{s}, err
			})
		case "ycsb":
			s, err := dial(ctx, address)
			if err != nil {
				return nil, err
			}
			return records.workload(redisConnection{s}, r)
		}
		return nil, errUnknownCall
	}
}

func replay(r *request, open func() (connection, error)) (call, error) {
	c, err := open()
	if err != nil {
		return nil, err
	}
	templates := make([][]byte, len(r.Steps))
	for index, s := range r.Steps {
		if templates[index], err = c.encode(s); err != nil {
			return nil, err
		}
	}
	var receive func() (int, error)
	if r.Subscription != nil {
		subscriber, err := open()
		if err != nil {
			return nil, err
		}
		if receive, err = subscriber.subscribe(*r.Subscription); err != nil {
			return nil, err
		}
	}
	return func(context.Context, []string) (received int, err error) {
		for index, template := range templates {
			message := fill(fill(template, choicePlaceholder, max(r.Choices, 1)), noisePlaceholder, 1e12)
			if received, err = c.exchange(r.Steps[index], message); err != nil {
				return 0, err
			}
		}
		if receive != nil {
			return receive()
		}
		return received, nil
	}, nil
}

// fill replaces each placeholder with another random number below the limit.
func fill(template, placeholder []byte, limit int) []byte {
	if !bytes.Contains(template, placeholder) {
		return template
	}
	message := bytes.Clone(template)
	for rest := message; ; {
		index := bytes.Index(rest, placeholder)
		if index < 0 {
			return message
		}
		copy(rest[index:], fmt.Sprintf("%012d", rand.N(limit)))
		rest = rest[index+len(placeholder):]
	}
}

type socket struct {
	io.Writer
	*bufio.Reader
}

func dial(ctx context.Context, address string) (socket, error) {
	c, err := net.Dial("tcp", address)
	if err != nil {
		return socket{}, err
	}
	context.AfterFunc(ctx, func() { c.Close() })
	return socket{c, bufio.NewReaderSize(c, 64<<10)}, nil
}

func (socket) encode(s step) ([]byte, error) { return []byte(s.Text), nil }

type restConnection struct{ socket }

func (c restConnection) send(message []byte) (io.Reader, error) {
	if _, err := c.Write(message); err != nil {
		return nil, err
	}
	response, err := http.ReadResponse(c.Reader, nil)
	if err != nil {
		return nil, err
	}
	if response.StatusCode/100 != 2 {
		text, _ := io.ReadAll(response.Body)
		return nil, fmt.Errorf("%s: %s", response.Status, text)
	}
	return response.Body, nil
}

func (c restConnection) exchange(_ step, message []byte) (int, error) {
	body, err := c.send(message)
	if err != nil {
		return 0, err
	}
	size, err := io.Copy(io.Discard, body)
	return int(size), err
}

func (c restConnection) subscribe(s step) (func() (int, error), error) {
	body, err := c.send([]byte(s.Text))
	events := bufio.NewReader(body)
	return func() (int, error) {
		for {
			line, err := events.ReadBytes('\n')
			if err != nil || bytes.HasPrefix(line, []byte("data:")) && bytes.Contains(line, []byte(`"channel"`)) {
				return len(line), err
			}
		}
	}, err
}

type redisConnection struct{ socket }

// reply reads one RESP2 reply, and returns its size. It passes each bulk string to `found`, unless that is nil.
func (c redisConnection) reply(found func(string)) (int, error) {
	line, err := c.ReadSlice('\n')
	if err != nil {
		return 0, err
	}
	size, kind := len(line), line[0]
	if kind == '-' {
		return 0, fmt.Errorf("%s", bytes.TrimSpace(line[1:]))
	} else if kind != '$' && kind != '*' {
		return size, nil
	}
	length, err := strconv.Atoi(string(line[1 : size-2]))
	if kind == '$' && length >= 0 {
		if found != nil {
			text, _ := c.Peek(length)
			found(string(text))
		}
		_, err = c.Discard(length + 2)
		return size + length + 2, err
	}
	elements, elementsErr := c.replies(length, found)
	return size + elements, cmp.Or(err, elementsErr)
}

func (c redisConnection) replies(count int, found func(string)) (total int, err error) {
	for size := 0; count > 0 && err == nil; count-- {
		size, err = c.reply(found)
		total += size
	}
	return total, err
}

func (c redisConnection) exchange(s step, message []byte) (int, error) {
	if _, err := c.Write(message); err != nil {
		return 0, err
	}
	return c.replies(s.Replies, nil)
}

func (c redisConnection) subscribe(s step) (func() (int, error), error) {
	_, err := c.exchange(s, []byte(s.Text))
	return func() (int, error) { return c.reply(nil) }, err
}
