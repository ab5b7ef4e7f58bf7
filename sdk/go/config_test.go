package nodenomad

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestUnusableContextsAreExplainedWithoutQuotingThem(t *testing.T) {
	for text, want := range map[string]string{
		"endpoints = ['a:1']\nkey = 'secret'":                         "nomad context export --sdk",
		"gateways = ['a:1']":                                          "no token",
		"gateways = ['a:1']\ntoken = secret":                          "line 2",
		"gateways = 'secret'":                                         "wrong type",
		"gateways = ['a:1']\ntoken = 'secret'\ngateway-ca = 'secret'": "no PEM",
	} {
		_, err := ParseConfig([]byte(text))
		failsWith(t, err, ErrInvalid)
		if !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "secret") {
			t.Errorf("the error for %q is %q", text, err)
		}
	}
}

func TestTokenNeedsTLSOrLoopback(t *testing.T) {
	parse := func(text string) Config {
		config, err := ParseConfig([]byte("gateways = ['a:1']\n" + text))
		succeeds(t, err)
		equal(t, strings.Contains(fmt.Sprintf("%+v", config), "secret"), false)
		return config
	}
	plain := parse("token = 'secret'")
	for _, address := range []string{"localhost:1", "127.0.0.2:1", "[::1]:1"} {
		succeeds(t, plain.checkAddress(address))
	}
	for _, address := range []string{"192.0.2.1:1", "localhost.invalid:1", ":1", "localhost", "localhost:65536"} {
		failsWith(t, plain.checkAddress(address), ErrInvalid)
	}
	succeeds(t, parse("token = 'secret'\ntls = true").checkAddress("192.0.2.1:1"))
	succeeds(t, parse("insecure = true").checkAddress("192.0.2.1:1"))
}

func TestLoadConfigSelectsAContextLikeTheCLI(t *testing.T) {
	home := t.TempDir()
	t.Setenv("XDG_CONFIG_HOME", home)
	t.Setenv("NODENOMAD_CONTEXT", "")
	folder := filepath.Join(home, "nodenomad", "contexts")
	succeeds(t, os.MkdirAll(folder, 0o700))
	token := func(nameOrPath string) string {
		config, err := LoadConfig(nameOrPath)
		succeeds(t, err)
		return config.Token
	}
	for _, step := range [][2]string{{"named", "named"}, {"default", "default"}, {"chosen", "default"}} {
		text := fmt.Appendf(nil, "gateways = ['a:1']\ntoken = %q", step[0])
		succeeds(t, os.WriteFile(filepath.Join(folder, step[0]+".toml"), text, 0o600))
		equal(t, token(""), step[1])
	}
	succeeds(t, os.WriteFile(filepath.Join(folder, "current"), []byte("chosen\n"), 0o600))
	equal(t, token(""), "chosen")
	t.Setenv("NODENOMAD_CONTEXT", "named")
	equal(t, token(""), "named")
	equal(t, token(filepath.Join(folder, "default.toml")), "default")
}

func TestConnectRejectsAnotherCluster(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		_, err := f.tryConnect(Config{Gateways: []string{nodeA}, ClusterID: "other"})
		failsWith(t, err, ErrInvalid)
	})
}

func TestContextIsUTF8WithAnyLineEnd(t *testing.T) {
	config, err := ParseConfig([]byte("\ufeffgateways = ['a:1']\r\ntoken = 'sé'\r"))
	succeeds(t, err)
	equal(t, config.Token, "sé")
	_, err = ParseConfig([]byte("\xff\xfet\x00"))
	failsWith(t, err, ErrInvalid)
	equal(t, strings.Contains(err.Error(), "not UTF-8"), true)
}
