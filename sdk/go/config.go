// Context files, and the rules for sending a token.

package nodenomad

import (
	"bytes"
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/BurntSushi/toml"
)

const exportHint = "create a context for SDKs with `nomad context export --sdk`"

// Config says where a cluster is and how to authenticate to it.
type Config struct {
	// Gateways are the HTTP ports of one or more nodes, each as HOST:PORT.
	Gateways []string
	// Token authenticates the user. Without TLS, the client sends it only to loopback addresses.
	Token string
	// TLS is nil for plaintext connections.
	TLS *tls.Config
	// ClusterID, if not empty, makes Connect fail if it reaches another cluster.
	ClusterID string

	// file is nil unless LoadConfig has returned the configuration.
	file *contextFile
}

// String describes the configuration without its token.
func (c Config) String() string {
	return fmt.Sprintf("{gateways: %v, TLS: %t, token: %t}", c.Gateways, c.TLS != nil, c.Token != "")
}

// LoadConfig reads a context file that `nomad context export --sdk` has written.
//
// As in the CLI, the argument is a path if it contains a slash or ends in .toml, and otherwise the name of a stored
// context. An empty argument selects $NODENOMAD_CONTEXT, or else the CLI's current context.
//
// A client with this configuration picks up a new token, CA and gateways when the file is replaced. A field that the
// program has changed keeps its value.
func LoadConfig(nameOrPath string) (Config, error) {
	path, err := contextPath(cmp.Or(nameOrPath, os.Getenv("NODENOMAD_CONTEXT")))
	if err == nil {
		path, err = filepath.Abs(path)
	}
	if err != nil {
		return Config{}, fmt.Errorf("nodenomad: cannot find a context: %w; %s", err, exportHint)
	}
	text, err := os.ReadFile(path)
	if err != nil {
		return Config{}, fmt.Errorf("nodenomad: cannot read the context: %w; %s", err, exportHint)
	}
	config, err := ParseConfig(text)
	if err != nil {
		return Config{}, fmt.Errorf("%w (in %s)", err, path)
	}
	config.file = &contextFile{path, text}
	return config, nil
}

// ParseConfig parses the contents of a context file. Its errors never quote the text, which contains secrets.
func ParseConfig(text []byte) (Config, error) {
	var file struct {
		ClusterID string   `toml:"cluster-id"`
		Gateways  []string `toml:"gateways"`
		GatewayCA string   `toml:"gateway-ca"`
		Token     string   `toml:"token"`
		TLS       bool     `toml:"tls"`
		Insecure  bool     `toml:"insecure"`
	}
	if !utf8.Valid(text) || bytes.IndexByte(text, 0) >= 0 {
		return Config{}, invalid("the context is not UTF-8 text")
	}
	if err := toml.Unmarshal(normalized(text), &file); err != nil {
		if syntax, ok := errors.AsType[toml.ParseError](err); ok {
			return Config{}, invalid("line %d of the context is not valid TOML", syntax.Position.Line)
		}
		return Config{}, invalid("a field of the context has the wrong type")
	}
	config := Config{Gateways: file.Gateways, Token: file.Token, ClusterID: file.ClusterID}
	switch {
	case len(file.Gateways) == 0:
		return Config{}, invalid("the context has no gateways; %s", exportHint)
	case file.Token == "" && !file.Insecure:
		return Config{}, invalid("the context has no token; %s", exportHint)
	case file.GatewayCA != "":
		config.TLS = &tls.Config{RootCAs: x509.NewCertPool()}
		if !config.TLS.RootCAs.AppendCertsFromPEM([]byte(file.GatewayCA)) {
			return Config{}, invalid("the context's gateway-ca contains no PEM certificate")
		}
	case file.TLS:
		config.TLS = &tls.Config{}
	}
	return config, nil
}

// normalized removes the byte order mark, and ends every line with LF.
func normalized(text []byte) []byte {
	text = bytes.TrimPrefix(text, []byte("\ufeff"))
	return []byte(strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(string(text)))
}

func contextPath(name string) (string, error) {
	if strings.ContainsAny(name, "/"+string(filepath.Separator)) || strings.HasSuffix(name, ".toml") {
		return name, nil
	}
	// The CLI uses the XDG directory on every system, unlike os.UserConfigDir.
	base := os.Getenv("XDG_CONFIG_HOME")
	if !filepath.IsAbs(base) {
		home, err := os.UserHomeDir()
		if err != nil {
			return "", err
		}
		base = filepath.Join(home, ".config")
	}
	folder := filepath.Join(base, "nodenomad", "contexts")
	if name != "" {
		return filepath.Join(folder, name+".toml"), nil
	}
	return currentContext(folder), nil
}

// currentContext returns the path of the selected context, or else of the only one, or else of the default one.
func currentContext(folder string) string {
	if current, err := os.ReadFile(filepath.Join(folder, "current")); err == nil {
		return filepath.Join(folder, strings.TrimSpace(string(current))+".toml")
	}
	if files, _ := fs.Glob(os.DirFS(folder), "*.toml"); len(files) == 1 {
		return filepath.Join(folder, files[0])
	}
	return filepath.Join(folder, "default.toml")
}

// checkAddress returns an error if the client must not connect to a configured or discovered address.
func (c Config) checkAddress(address string) error {
	host, port, err := net.SplitHostPort(address)
	if err == nil {
		_, err = strconv.ParseUint(port, 10, 16)
	}
	if err != nil || host == "" {
		return invalid("the gateway address %q is not HOST:PORT", address)
	}
	ip, _ := netip.ParseAddr(host)
	if c.Token != "" && c.TLS == nil && host != "localhost" && !ip.IsLoopback() {
		return invalid("%s is not a loopback address, so the token needs TLS; set gateway-ca or tls = true", address)
	}
	return nil
}
