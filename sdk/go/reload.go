// Reloading of the context file: every second, and after a failure that a new file could fix.
//
// Open connections and streams continue. When a node ends a stream because its token is revoked, the stream resumes with
// the new token.

package nodenomad

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"
)

const reloadInterval = time.Second

// contextFile is the origin of a configuration. It is immutable.
type contextFile struct {
	path string
	text []byte
}

type reloader struct {
	// initial is the configuration that Connect has received.
	initial   Config
	reloading sync.Mutex
	// checked is the text that was last applied or rejected.
	checked []byte
}

func (c *Client) followFile(ctx context.Context) {
	for c.sleep(ctx, reloadInterval) {
		c.pool.reload()
	}
}

// reload applies the context file if it has changed. A file that is missing or unusable changes nothing.
func (p *pool) reload() {
	if p.initial.file == nil {
		return
	}
	p.reloading.Lock()
	defer p.reloading.Unlock()
	text, err := os.ReadFile(p.initial.file.path)
	if bytes.Equal(text, p.checked) {
		return
	}
	p.checked = text
	var config Config
	if err == nil {
		config, err = p.initial.updated(text)
	}
	if err != nil {
		p.settings.hooks.reload(fmt.Errorf("%w (in %s)", err, p.initial.file.path))
		return
	}
	p.config.Store(&config)
	p.mu.Lock()
	p.reconcile()
	p.mu.Unlock()
	p.settings.hooks.reload(nil)
}

// updated returns the configuration with a new text of its file. Fields that the program has changed keep their values.
func (c Config) updated(text []byte) (Config, error) {
	before, err := ParseConfig(c.file.text)
	if err != nil {
		return Config{}, err
	}
	after, err := ParseConfig(text)
	switch {
	case err != nil:
		return Config{}, err
	case before.ClusterID != "" && after.ClusterID != "" && after.ClusterID != before.ClusterID:
		return Config{}, invalid("the new context belongs to cluster %s, not to %s", after.ClusterID, before.ClusterID)
	case (after.TLS == nil) != (before.TLS == nil) || (after.Token == "") != (before.Token == ""):
		// A half-written file can be valid TOML without these fields.
		return Config{}, invalid("a running client cannot start or stop using TLS or a token")
	}
	if c.Token == before.Token {
		c.Token = after.Token
	}
	if slices.Equal(c.Gateways, before.Gateways) {
		c.Gateways = after.Gateways
	}
	if c.TLS != nil && before.TLS != nil && c.TLS.RootCAs.Equal(before.TLS.RootCAs) {
		c.TLS = c.TLS.Clone()
		c.TLS.RootCAs = after.TLS.RootCAs
	}
	for _, address := range c.Gateways {
		if err := c.checkAddress(address); err != nil {
			return Config{}, err
		}
	}
	return c, nil
}
