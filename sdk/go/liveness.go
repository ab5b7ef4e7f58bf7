// Liveness probes, which end the attempts at a frozen or unreachable gateway before their timeout.
//
// A shorter attempt timeout would repeat the requests of a node that is merely slow. Instead, a gateway that has
// attempts pending and has stopped responding gets a gRPC health check on the same connection. A node answers that
// without a quorum, and outside the user's rate limit. The gateway is silent if the probe stays unanswered while another
// gateway answers a later one, which rules out a pause of the client or of its network.
//
// Only attempts that can be repeated are abandoned, and only one per call. A wrong verdict thus costs one attempt.

package nodenomad

import (
	"context"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
)

// A verdict takes at most two intervals and one limit. That is less than the 1.5 s after which the cluster replaces a
// silent leader.
const (
	livenessInterval = 200 * time.Millisecond
	silenceLimit     = time.Second
)

// errSilent has the code of a timeout, so that the breaker treats it as one.
var errSilent = status.Error(codes.DeadlineExceeded, "the node did not answer a liveness probe")

// liveness is the state of one gateway's monitor.
type liveness struct {
	responses atomic.Uint64
	// The pool's lock guards pending, which is nil unless the monitor runs.
	pending map[*attempts]context.CancelFunc
}

// track lets the gateway's monitor cancel the current attempt. The caller must call untrack.
func (p *pool) track(a *attempts, cancel context.CancelFunc) {
	p.mu.Lock()
	defer p.mu.Unlock()
	g := a.gateway
	if g.pending == nil {
		g.pending = map[*attempts]context.CancelFunc{}
		if !p.closed {
			p.probes.Go(func() { p.monitor(g) })
		}
	}
	g.pending[a] = cancel
}

// untrack reports whether the monitor has canceled the attempt.
func (p *pool) untrack(a *attempts) (abandoned bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	_, pending := a.gateway.pending[a]
	delete(a.gateway.pending, a)
	return !pending
}

// monitor runs until it finds no attempt pending at the gateway.
func (p *pool) monitor(g *gateway) {
	for {
		responses := g.responses.Load()
		select {
		case <-time.After(livenessInterval):
		case <-p.done:
			return
		}
		if !p.isAwaited(g) {
			return
		}
		if p.isSilent(g, responses) {
			p.abandon(g)
		}
	}
}

// isAwaited reports whether attempts are pending. If none is, the monitor must end, and the next attempt starts another.
func (p *pool) isAwaited(g *gateway) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(g.pending) == 0 {
		g.pending = nil
	}
	return g.pending != nil
}

func (p *pool) abandon(g *gateway) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, cancel := range g.pending {
		cancel()
	}
	clear(g.pending)
}

// isSilent probes the gateway, unless its count of responses has changed.
func (p *pool) isSilent(g *gateway, responses uint64) bool {
	if g.responses.Load() != responses {
		return false
	}
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	probe := make(chan bool, 1)
	p.probes.Go(func() { probe <- g.ping(ctx) })
	select {
	case <-probe:
		return false
	case <-time.After(silenceLimit):
	}
	other := p.pick(g)
	otherCtx, cancelOther := context.WithTimeout(ctx, silenceLimit)
	defer cancelOther()
	return other != nil && other != g && other.ping(otherCtx) && len(probe) == 0 && g.responses.Load() == responses
}

func (g *gateway) ping(ctx context.Context) bool {
	_, err := healthpb.NewHealthClient(g.conn).Check(ctx, &healthpb.HealthCheckRequest{})
	return err == nil
}
