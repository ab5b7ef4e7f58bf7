// The connections to the gateways, and the choice of a gateway for each attempt.

package nodenomad

import (
	"context"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

const (
	messageMaxBytes = 80 << 20
	// Discovery adds gateways only up to this total, which bounds the connections to a large cluster.
	gatewaysMax  = 64
	probeTimeout = 2 * time.Second
)

type gateway struct {
	address string
	conn    *grpc.ClientConn
	kv      pb.KvClient
	breaker *breaker
	liveness
}

func (g *gateway) recordResponse() {
	g.responses.Add(1)
	g.breaker.recordResponse()
}

// pool holds the configured gateways, which it never drops, and the discovered ones.
type pool struct {
	config   Config
	settings *settings
	done     chan struct{}

	mu       sync.Mutex
	gateways []*gateway
	closed   bool
	probes   sync.WaitGroup
}

func newPool(config Config, settings *settings) (*pool, error) {
	if len(config.Gateways) == 0 {
		return nil, invalid("the configuration has no gateways")
	}
	p := &pool{config: config, settings: settings, done: make(chan struct{})}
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
	if err := p.config.checkAddress(address); err != nil {
		return err
	}
	conn, err := grpc.NewClient("passthrough:///"+address, p.dialOptions()...)
	if err != nil {
		return invalid("cannot create a connection to %s: %v", address, err)
	}
	p.gateways = append(p.gateways, &gateway{address: address, conn: conn, kv: pb.NewKvClient(conn), breaker: &breaker{
		threshold: p.settings.breakerThreshold,
		cooldown:  p.settings.breakerCooldown,
		changed:   func(open bool) { p.settings.hooks.breaker(address, open) },
	}})
	return nil
}

func (p *pool) dialOptions() []grpc.DialOption {
	transport := insecure.NewCredentials()
	if p.config.TLS != nil {
		transport = credentials.NewTLS(p.config.TLS)
	}
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(transport),
		grpc.WithUserAgent("nodenomad-go"),
		grpc.WithDisableRetry(),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(messageMaxBytes), grpc.MaxCallSendMsgSize(messageMaxBytes)),
		// By default, gRPC waits up to two minutes before it reconnects to a restarted node.
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 2, Jitter: 0.2, MaxDelay: time.Second},
			MinConnectTimeout: 5 * time.Second,
		}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 20 * time.Second, Timeout: 10 * time.Second}),
	}
	if p.config.Token != "" {
		options = append(options, grpc.WithPerRPCCredentials(bearer{"authorization": "Bearer " + p.config.Token}))
	}
	return append(options, p.settings.dialOptions...)
}

type bearer map[string]string

func (b bearer) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return b, nil
}

// RequireTransportSecurity leaves that check to Config.checkAddress, which exempts loopback addresses.
func (bearer) RequireTransportSecurity() bool { return false }

// update replaces the discovered gateways. Calls to a dropped gateway fail over like those to a failed one.
func (p *pool) update(addresses []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		return
	}
	p.gateways = slices.DeleteFunc(p.gateways, func(g *gateway) bool {
		removed := !slices.Contains(addresses, g.address) && !slices.Contains(p.config.Gateways, g.address)
		if removed {
			g.conn.Close()
		}
		return removed
	})
	for _, i := range rand.Perm(len(addresses)) {
		if len(p.gateways) < gatewaysMax {
			// An address that checkAddress rejects is skipped; the configured gateways remain usable.
			_ = p.add(addresses[i])
		}
	}
}

// pick returns a random one of the best gateways, or nil if the pool is closed. It also starts the probes that are
// due. A gateway whose breaker is open is chosen only if all breakers are open.
func (p *pool) pick(previous *gateway) *gateway {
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
		switch penalty := penalty(g.breaker.health(), g == previous, state == connectivity.Ready); {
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
func penalty(h health, justFailed, connected bool) int {
	sum := 0
	for _, defect := range [...]bool{h == broken, justFailed, !connected, h == suspect} {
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
