package nodenomad

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

func get(t *testing.T, client *Client) error {
	_, err := client.Get(t.Context(), "k")
	return err
}

func TestBreakerCountsOnlyConsecutiveFailures(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var transitions []bool
		b := breaker{threshold: 2, cooldown: time.Second, changed: func(open bool) { transitions = append(transitions, open) }}
		b.recordFailure()
		b.recordResponse()
		b.recordFailure()
		equal(t, b.health(), suspect)
		b.recordFailure()
		b.recordFailure()
		equal(t, b.health(), broken)
		equal(t, b.probeDue(), false)
		time.Sleep(time.Second)
		equal(t, b.probeDue(), true)
		equal(t, []bool{b.beginProbe(), b.beginProbe()}, []bool{true, false})
		b.recordResponse()
		b.endProbe()
		equal(t, b.health(), healthy)
		equal(t, transitions, []bool{true, false})
	})
}

func TestHangingGatewayIsSkippedUntilAProbeSucceeds(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		client := f.client()
		traffic := func() {
			for range 200 {
				succeeds(t, get(t, client))
				time.Sleep(100 * time.Millisecond)
			}
		}
		f.locked(func() { f.hanging = nodeA })
		traffic()
		equal(t, f.count("Get", nodeA), 1)
		equal(t, f.transitions(), []bool{true})

		f.locked(func() { f.hanging = "" })
		traffic()
		equal(t, f.count("Get", nodeA) > 1, true)
		equal(t, f.transitions(), []bool{true, false})
	})
}

func TestCallKeepsTryingWhileAllBreakersAreOpen(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		client := f.connect([]string{nodeA}, WithTimeout(10*time.Minute), WithBreakerCooldown(time.Hour), WithoutDiscovery())
		f.stop(nodeA)
		const outage = 5 * time.Minute
		began := time.Now()
		time.AfterFunc(outage, func() { f.start(nodeA) })
		succeeds(t, get(t, client))
		if delay := time.Since(began) - outage; delay > 2500*time.Millisecond {
			t.Errorf("the call succeeded %v after the restart", delay)
		}
		equal(t, f.transitions(), []bool{true, false})
	})
}

func TestShardWithoutAQuorumDoesNotOpenTheBreaker(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		f.get = func(ctx context.Context, request *pb.GetRequest) (*pb.GetResponse, error) {
			if string(request.Key) == "slow" {
				<-ctx.Done()
				return nil, ctx.Err()
			}
			return nil, errBusy
		}
		client := f.client(WithBreakerThreshold(1))
		for _, key := range []string{"slow", "rejected"} {
			_, err := client.Get(t.Context(), key)
			failsWith(t, err, ErrUnavailable)
		}
		equal(t, f.transitions(), nil)
	})
}

func TestDiscoveryFollowsTheMembership(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		// The token must not go to the last address, because the connections are plaintext.
		f.members = []string{nodeB, "remote.invalid:1"}
		client, fixed := f.connect([]string{nodeA}), f.connect([]string{nodeA}, WithoutDiscovery())
		equal(t, len(client.pool.gateways), 2)
		f.stop(nodeA)
		succeeds(t, get(t, client))
		failsWith(t, get(t, fixed), ErrUnavailable)

		f.locked(func() { f.members = []string{nodeA} })
		time.Sleep(discoveryInterval + time.Second)
		failsWith(t, get(t, client), ErrUnavailable)
	})
}
