// Publish and subscribe.

package nodenomad

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

// A node responds to a subscriber every 5 s. The margin is for a large message.
const subscriptionHeartbeat = 10 * time.Second

// ErrGap means that a subscription was interrupted and may have missed messages. It is active again, so the application
// can read the current state without missing a later message, and then continue with [Subscription.Next].
var ErrGap = errors.New("nodenomad: the subscription may have missed messages")

// Publish sends a message to the current subscribers of a channel, and returns the number of subscriptions for which it
// was queued. The call has no write ID. After [ErrUnknownOutcome], the message has reached all subscribers, some or none.
func (c *Client) Publish(ctx context.Context, channel string, message []byte) (_ int, err error) {
	ctx, end := c.settings.hooks.call(ctx, "Publish")
	defer func() { end(err) }()
	request := &pb.PublishRequest{Channel: []byte(channel), Message: message}
	response, err := writeOnce(ctx, c, "Publish", 0, services.Publish, request)
	return int(response.GetReceivers()), err
}

// Channels selects the channels of a subscription.
type Channels struct {
	Names []string
	// Patterns are globs as in Redis, such as "news.*".
	Patterns []string
}

// Message is a published message. It arrives once for its channel, and once for each matching pattern.
type Message struct {
	Channel string
	Value   []byte
	// Pattern is empty for a subscription to the channel itself.
	Pattern string
}

// Subscription receives messages. It reads only as fast as the application does; if it falls too far behind, the node
// drops its backlog, which causes a gap.
type Subscription struct {
	// A nil message stands for a gap.
	messages chan *Message
	// ended has the error that has ended the subscription as its cause.
	ended context.Context
	end   context.CancelCauseFunc
}

// Subscribe returns a subscription once it is active, so that it receives every message that is published afterwards.
// The context applies only to this call. The caller must close the subscription.
func (c *Client) Subscribe(ctx context.Context, channels Channels) (_ *Subscription, err error) {
	s := &Subscription{messages: make(chan *Message)}
	s.ended, s.end = context.WithCancelCause(context.WithoutCancel(ctx))
	ctx, end := c.settings.hooks.call(ctx, "Subscribe")
	defer func() { end(err) }()
	request := &pb.SubscribeRequest{Channels: toBytes(channels.Names), Patterns: toBytes(channels.Patterns)}
	active := make(chan struct{})
	go func() { s.end(s.run(c, request, active)) }()
	select {
	case <-active:
		return s, nil
	case <-s.ended.Done():
		return nil, context.Cause(s.ended)
	case <-ctx.Done():
		s.Close()
		return nil, c.interrupted(ctx, nil)
	}
}

// Next waits for a message. The subscription continues after [ErrGap] and after an error of the context, which loses no
// message. Any other error is final, such as [ErrUnavailable] if no gateway resumes it within the client's timeout.
func (s *Subscription) Next(ctx context.Context) (Message, error) {
	select {
	case message := <-s.messages:
		if message == nil {
			return Message{}, ErrGap
		}
		return *message, nil
	case <-s.ended.Done():
		return Message{}, context.Cause(s.ended)
	case <-ctx.Done():
		return Message{}, ctx.Err()
	}
}

// Close unsubscribes. [Subscription.Next] then fails with [ErrClosed].
func (s *Subscription) Close() { s.end(subscriptionClosed()) }

func subscriptionClosed() error {
	return &Error{Message: "the subscription is closed", kind: ErrClosed}
}

func (s *Subscription) run(c *Client, request *pb.SubscribeRequest, active chan<- struct{}) error {
	deliver := func(message *Message) bool {
		select {
		case s.messages <- message:
			return true
		case <-s.ended.Done():
		case <-c.closed:
		}
		return false
	}
	var responses uint64
	err := stream[pb.SubscribeResponse]{
		method:    "Subscribe",
		position:  func() uint64 { return responses },
		heartbeat: subscriptionHeartbeat,
		endless:   true,
		open: func(ctx context.Context, kv services) (grpc.ServerStreamingClient[pb.SubscribeResponse], error) {
			return kv.Subscribe(ctx, request)
		},
		handle: func(response *pb.SubscribeResponse) bool {
			if responses++; responses == 1 {
				close(active)
			} else if response.Subscribed && !deliver(nil) {
				return false
			}
			for _, m := range response.Messages {
				if !deliver(&Message{string(m.Channel), m.Message, string(m.Pattern)}) {
					return false
				}
			}
			return true
		},
	}.run(s.ended, c)
	if err == nil {
		return subscriptionClosed()
	}
	return err
}
