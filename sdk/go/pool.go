// The connections to the gateways, and the choice of a gateway for each attempt.

package nodenomad

import (
	"context"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/keepalive"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

const (
	messageMaxBytes = 80 << 20
	// Discovery adds gateways only up to this total, which bounds the connections to a large cluster.
	gatewaysMax  = 64
	probeTimeout = 2 * time.Second
	// How long other gateways are preferred to one that has reported that it reaches no quorum.
	noQuorumPause = 5 * time.Second
	// Dynamic flow control would add a ping to almost every call. These windows allow 40 MiB/s at a round trip of 100 ms.
	streamWindowBytes     = 4 << 20
	connectionWindowBytes = 16 << 20
)

// services has the methods of all services that the client calls.
type services interface {
	pb.KvClient
	pb.CollectionsClient
	pb.CoordinationClient
	pb.PubSubClient
}

type stubs struct {
	pb.KvClient
	pb.CollectionsClient
	pb.CoordinationClient
	pb.PubSubClient
}

type gateway struct {
	address string
	conn    *grpc.ClientConn
	kv      services
	breaker *breaker
	liveness
	multiplexer multiplexer
	// avoidedUntil is guarded by the lock of the pool.
	avoidedUntil time.Time
}

func (g *gateway) recordResponse() {
	g.responses.Add(1)
	g.breaker.recordResponse()
}

// pool holds the configured gateways and the discovered ones.
type pool struct {
	config   atomic.Pointer[Config]
	settings *settings
	done     chan struct{}
	reloader

	mu         sync.Mutex
	gateways   []*gateway
	discovered []string
	closed     bool
	probes     sync.WaitGroup
}

func newPool(config Config, settings *settings) (*pool, error) {
	if len(config.Gateways) == 0 {
		return nil, invalid("the configuration has no gateways")
	}
	p := &pool{settings: settings, done: make(chan struct{}), reloader: reloader{initial: config}}
	if config.file != nil {
		p.checked = config.file.text
	}
	p.config.Store(&config)
	for _, address := range config.Gateways {
		if err := p.add(address); err != nil {
			p.close()
			return nil, err
		}
	}
	return p, nil
}

func (p *pool) add(address string) error {
	if slices.ContainsFunc(p.gateways, func(g *gateway) bool { return g.address == address }) {
		return nil
	}
	if err := p.config.Load().checkAddress(address); err != nil {
		return err
	}
	g := &gateway{address: address, breaker: &breaker{
		threshold: p.settings.breakerThreshold,
		cooldown:  p.settings.breakerCooldown,
		changed:   func(open bool) { p.settings.hooks.breaker(address, open) },
	}}
	// Unlike gRPC's DNS resolver, the dialer resolves a name for every connection, and so follows a node that has moved.
	conn, err := grpc.NewClient("passthrough:///"+address, p.dialOptions(g)...)
	if err != nil {
		return invalid("cannot create a connection to %s: %v", address, err)
	}
	g.conn = conn
	g.kv = stubs{pb.NewKvClient(conn), pb.NewCollectionsClient(conn), pb.NewCoordinationClient(conn), pb.NewPubSubClient(conn)}
	p.gateways = append(p.gateways, g)
	return nil
}

func (p *pool) dialOptions(g *gateway) []grpc.DialOption {
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(handshaker{transportFor(p.config.Load()), p}),
		grpc.WithPerRPCCredentials(bearer{p}),
		grpc.WithUserAgent("nodenomad-go"),
		grpc.WithDisableRetry(),
		grpc.WithStaticStreamWindowSize(streamWindowBytes),
		grpc.WithStaticConnWindowSize(connectionWindowBytes),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(messageMaxBytes), grpc.MaxCallSendMsgSize(messageMaxBytes)),
		// By default, gRPC waits up to two minutes before it reconnects to a restarted node.
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 2, Jitter: 0.2, MaxDelay: time.Second},
			MinConnectTimeout: 5 * time.Second,
		}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 20 * time.Second, Timeout: 10 * time.Second}),
	}
	return append(options, p.settings.dialOptions...)
}

// update replaces the discovered gateways.
func (p *pool) update(addresses []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.discovered = addresses
	p.reconcile()
}

// reconcile makes the gateways match the configured and discovered addresses. The caller holds the lock.
func (p *pool) reconcile() {
	if p.closed {
		return
	}
	configured := p.config.Load().Gateways
	p.gateways = slices.DeleteFunc(p.gateways, func(g *gateway) bool {
		removed := !slices.Contains(p.discovered, g.address) && !slices.Contains(configured, g.address)
		if removed {
			p.probes.Go(func() { p.retire(g) })
		}
		return removed
	})
	// Only a discovered address can be rejected. It is skipped, and the configured gateways remain usable.
	for _, address := range configured {
		_ = p.add(address)
	}
	for _, i := range rand.Perm(len(p.discovered)) {
		if len(p.gateways) < gatewaysMax {
			_ = p.add(p.discovered[i])
		}
	}
}

// retire closes a dropped gateway once its calls have ended. Its server streams then resume at another gateway.
func (p *pool) retire(g *gateway) {
	g.multiplexer.mu.Lock()
	g.multiplexer.current.retire()
	g.multiplexer.mu.Unlock()
	select {
	case <-time.After(attemptTimeoutMax):
	case <-p.done:
	}
	g.conn.Close()
}

// pick returns a random one of the best gateways, or nil if the pool is closed. It also starts the probes that are
// due. A gateway whose breaker is open is chosen only if all breakers are open.
func (p *pool) pick(previous *gateway) *gateway {
	return p.pickPreferring("", previous)
}

// pickPreferring is like pick, but returns the gateway at an address if that gateway has no defect.
func (p *pool) pickPreferring(address string, previous *gateway) *gateway {
	p.mu.Lock()
	defer p.mu.Unlock()
	var best *gateway
	lowest, ties := math.MaxInt, 0
	for _, g := range p.gateways {
		if g.breaker.probeDue() {
			p.startProbe(g)
		}
		state := g.conn.GetState()
		if state == connectivity.Idle {
			g.conn.Connect()
		}
		avoided := !g.avoidedUntil.IsZero() && time.Now().Before(g.avoidedUntil)
		penalty := penalty(g.breaker.health(), g == previous, state == connectivity.Ready, avoided)
		if penalty == 0 && g.address == address {
			penalty = -1
		}
		switch {
		case penalty < lowest:
			best, lowest, ties = g, penalty, 1
		case penalty == lowest:
			if ties++; rand.IntN(ties) == 0 {
				best = g
			}
		}
	}
	return best
}

// penalty ranks a gateway. Each defect outweighs all later ones together.
func penalty(h health, justFailed, connected, avoided bool) int {
	sum := 0
	for _, defect := range [...]bool{h == broken, justFailed, !connected, avoided, h == suspect} {
		sum *= 2
		if defect {
			sum++
		}
	}
	return sum
}

// record updates a gateway's breaker after an attempt. A timeout can mean that a shard has no quorum, so a probe
// decides whether it counts.
func (p *pool) record(g *gateway, failure *Error, timedOut bool) {
	switch {
	case failure == nil || failure.fromNode:
		g.recordResponse()
		if failure != nil && failure.Reason == "no_quorum" {
			p.mu.Lock()
			defer p.mu.Unlock()
			g.avoidedUntil = time.Now().Add(noQuorumPause)
		}
	case g.conn.GetState() == connectivity.Shutdown:
		// The client itself has closed the connection.
	case timedOut:
		p.mu.Lock()
		defer p.mu.Unlock()
		p.startProbe(g)
	default:
		g.breaker.recordFailure()
	}
}

// startProbe calls Gateways, which needs no quorum, in the background. The caller holds the lock.
func (p *pool) startProbe(g *gateway) {
	if p.closed || !g.breaker.beginProbe() {
		return
	}
	p.probes.Go(func() {
		defer g.breaker.endProbe()
		ctx, cancel := context.WithTimeout(context.Background(), probeTimeout)
		defer cancel()
		began := time.Now()
		_, err := g.kv.Gateways(ctx, &pb.GatewaysRequest{})
		attempt := Attempt{Method: "Gateways", Gateway: g.address, Number: 1, Duration: time.Since(began)}
		var failure *Error
		if err != nil {
			failure = attemptError(err, g.address, false)
			attempt.Err = failure
		}
		p.settings.hooks.attempt(ctx, attempt)
		p.record(g, failure, false)
	})
}

func (p *pool) close() {
	p.mu.Lock()
	if !p.closed {
		close(p.done)
	}
	gateways := p.gateways
	p.gateways, p.closed = nil, true
	p.mu.Unlock()
	for _, g := range gateways {
		g.conn.Close()
	}
	p.probes.Wait()
}
