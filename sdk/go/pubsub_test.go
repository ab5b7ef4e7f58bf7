package nodenomad

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

func published(text string) *pb.SubscribeResponse {
	message := &pb.ChannelMessage{Channel: []byte("c"), Message: []byte(text), Pattern: []byte("*")}
	return &pb.SubscribeResponse{Messages: []*pb.ChannelMessage{message}}
}

var subscribed = &pb.SubscribeResponse{Subscribed: true}

func TestSubscriptionReportsAGapOnceItIsActiveAgain(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		streams := [][]*pb.SubscribeResponse{{}, {subscribed, {}, published("1")}, {}, {subscribed, published("2")}}
		f.serve(nil, scriptStreams(streams...))
		client := f.client()
		subscription, err := client.Subscribe(t.Context(), Channels{Patterns: []string{"*"}})
		succeeds(t, err)
		for _, want := range []any{"1", ErrGap, "2", ErrForbidden, ErrForbidden} {
			message, err := subscription.Next(t.Context())
			if text, ok := want.(string); ok {
				equal(t, message, Message{"c", []byte(text), "*"})
			} else {
				failsWith(t, err, want.(error))
			}
		}
		_, err = client.Subscribe(t.Context(), Channels{Names: []string{"c"}})
		failsWith(t, err, ErrForbidden)
	})
}

func TestSubscriptionOutlivesItsContextsUntilItIsClosed(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		open := 0
		f.serve(nil, func(out grpc.ServerStream) error {
			f.locked(func() { open++ })
			defer f.locked(func() { open-- })
			out.SendMsg(subscribed)
			time.Sleep(2 * time.Second)
			out.SendMsg(published("1"))
			out.SendMsg(published("2"))
			<-out.Context().Done()
			return nil
		})
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		subscription, err := f.client().Subscribe(ctx, Channels{Names: []string{"c"}})
		succeeds(t, err)
		_, err = subscription.Next(ctx)
		failsWith(t, err, context.DeadlineExceeded)
		message, err := subscription.Next(t.Context())
		succeeds(t, err)
		equal(t, string(message.Value), "1")
		synctest.Wait()
		subscription.Close()
		_, err = subscription.Next(t.Context())
		failsWith(t, err, ErrClosed)
		synctest.Wait()
		f.locked(func() { equal(t, open, 0) })
	})
}
