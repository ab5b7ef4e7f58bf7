// The client's lifecycle, its options and discovery.

package nodenomad

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

const (
	discoveryInterval = 30 * time.Second
	// A node accepts no longer deadline.
	attemptTimeoutMax = time.Minute
)

// Client is a connection to a cluster. It is safe for concurrent use, and a program normally needs only one.
type Client struct {
	settings settings
	pool     *pool
	session  session
	leaders  leaders
	// conflictedBodies has the code addresses of the transaction closures that have conflicted.
	conflictedBodies sync.Map
	// refreshing holds a value while a write fetches a recent timestamp, so that concurrent writes do not all fetch one.
	refreshing chan struct{}
	closed     <-chan struct{}
	stop       context.CancelFunc
	background sync.WaitGroup
}

type settings struct {
	timeout          time.Duration
	attemptTimeout   time.Duration
	breakerThreshold int
	breakerCooldown  time.Duration
	discovery        bool
	compression      bool
	multiplexing     *bool
	hooks            hookList
	dialOptions      []grpc.DialOption
}

func (s *settings) multiplexes() bool {
	if s.multiplexing != nil {
		return *s.multiplexing
	}
	return len(s.dialOptions) == 0
}

// Option configures a [Client].
type Option func(*settings)

// WithTimeout limits a call, including its retries, if the call's context has no deadline. For a range or a watch, it
// limits how long the client tries to resume a broken stream. The default is 30 s.
func WithTimeout(timeout time.Duration) Option {
	return func(s *settings) { s.timeout = timeout }
}

// WithAttemptTimeout sets how long the client waits for one gateway before it tries another. A write gets one more
// second for each MiB. The default is 5 s, and the maximum 60 s. A call leaves a gateway sooner if the gateway does not
// answer a liveness probe.
func WithAttemptTimeout(timeout time.Duration) Option {
	return func(s *settings) { s.attemptTimeout = timeout }
}

// WithBreakerThreshold sets how many consecutive transport failures open a gateway's circuit breaker. The default is 3.
func WithBreakerThreshold(failures int) Option {
	return func(s *settings) { s.breakerThreshold = failures }
}

// WithBreakerCooldown sets how long the client waits before it probes a failed gateway. The default is 2 s.
func WithBreakerCooldown(cooldown time.Duration) Option {
	return func(s *settings) { s.breakerCooldown = cooldown }
}

// WithoutDiscovery restricts the client to the configured gateways. Use it if the nodes are behind a load balancer.
func WithoutDiscovery() Option {
	return func(s *settings) { s.discovery = false }
}

// WithCompression compresses requests of at least 64 KiB with gzip. On a fast network, that takes longer than sending
// them uncompressed.
func WithCompression() Option {
	return func(s *settings) { s.compression = true }
}

// WithMultiplexing sets whether single-key calls, snapshots and commits can share a lasting stream to each gateway,
// which saves CPU time. The default is true, unless the client has [WithDialOptions]: the stream bypasses unary
// interceptors, and has no caller's context.
func WithMultiplexing(enabled bool) Option {
	return func(s *settings) { s.multiplexing = &enabled }
}

// WithHooks adds hooks. It can be given more than once.
func WithHooks(hooks Hooks) Option {
	return func(s *settings) { s.hooks = append(s.hooks, hooks) }
}

// WithDialOptions adds gRPC options, such as a dialer. Do not add an interceptor that retries, because the client must
// know about every attempt of a write. See also [WithMultiplexing].
func WithDialOptions(options ...grpc.DialOption) Option {
	return func(s *settings) { s.dialOptions = append(s.dialOptions, options...) }
}

// Connect returns a client once a gateway has accepted its credentials. The cluster needs no quorum for that. The
// context applies only to this call. The caller must close the client.
//
// If the configuration comes from [LoadConfig], the client follows later changes to its file.
func Connect(ctx context.Context, config Config, options ...Option) (*Client, error) {
	s := settings{
		timeout:          30 * time.Second,
		attemptTimeout:   5 * time.Second,
		breakerThreshold: 3,
		breakerCooldown:  2 * time.Second,
		discovery:        true,
	}
	for _, option := range options {
		option(&s)
	}
	if min(s.timeout, s.attemptTimeout, s.breakerCooldown) <= 0 || s.breakerThreshold <= 0 {
		return nil, invalid("timeouts and the circuit breaker's settings must be positive")
	}
	if s.attemptTimeout > attemptTimeoutMax {
		return nil, invalid("the attempt timeout must be at most %v", attemptTimeoutMax)
	}
	config.Gateways = slices.Clone(config.Gateways)
	pool, err := newPool(config, &s)
	if err != nil {
		return nil, err
	}
	lifetime, stop := context.WithCancel(context.Background())
	c := &Client{settings: s, pool: pool, refreshing: make(chan struct{}, 1), closed: lifetime.Done(), stop: stop}
	if err := c.refresh(ctx); err != nil {
		c.Close()
		return nil, err
	}
	if s.discovery {
		c.background.Go(func() { c.discover(lifetime) })
	}
	if config.file != nil {
		c.background.Go(func() { c.followFile(lifetime) })
	}
	return c, nil
}

// Close releases the connections. Calls in progress fail with [ErrClosed] or [ErrUnknownOutcome]. Locks and
// registrations are lost, and expire after their TTL unless they were released before. The result is always nil.
func (c *Client) Close() error {
	c.stop()
	c.pool.close()
	c.background.Wait()
	return nil
}

func (c *Client) discover(ctx context.Context) {
	for c.sleep(ctx, discoveryInterval) {
		// The hooks report a failure, and the known gateways remain in use.
		_ = c.refresh(ctx)
	}
}

// refresh fetches a recent timestamp and the list of gateways.
func (c *Client) refresh(ctx context.Context) error {
	response, err := read(ctx, c, "Gateways", services.Gateways, &pb.GatewaysRequest{})
	if err != nil {
		return err
	}
	if expected := c.pool.config.Load().ClusterID; expected != "" && response.ClusterId != expected {
		return invalid("the gateway belongs to cluster %s, not to %s; %s", response.ClusterId, expected, exportHint)
	}
	c.session.observe(Timestamp(response.Seen))
	if c.settings.discovery && len(response.Gateways) > 0 {
		var addresses []string
		for _, g := range response.Gateways {
			addresses = append(addresses, g.Address)
		}
		c.pool.update(addresses)
		c.leaders.setNodes(response.Gateways)
	}
	return nil
}

// ensureRecentTimestamp prepares the session for a new write.
func (c *Client) ensureRecentTimestamp(ctx context.Context) error {
	if c.session.seenRecently() {
		return nil
	}
	select {
	case c.refreshing <- struct{}{}:
		defer func() { <-c.refreshing }()
	case <-ctx.Done():
		return c.interrupted(ctx, nil)
	}
	if c.session.seenRecently() {
		return nil
	}
	return c.refresh(ctx)
}

// sleep returns false if the context ends or the client is closed first.
func (c *Client) sleep(ctx context.Context, duration time.Duration) bool {
	timer := time.NewTimer(duration)
	defer timer.Stop()
	select {
	case <-timer.C:
		return true
	case <-ctx.Done():
	case <-c.closed:
	}
	return false
}
