package nodenomad

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

func contextText(gateway, token string) string {
	return fmt.Sprintf("cluster-id = 'fake'\ngateways = [%q]\ntoken = %q\n", gateway, token)
}

// follow connects through a context file, and returns a function that overwrites the file.
func (f *fakeCluster) follow(text string, options ...Option) (*Client, func(string)) {
	path := filepath.Join(f.t.TempDir(), "app.toml")
	replace := func(text string) { succeeds(f.t, os.WriteFile(path, []byte(text), 0o600)) }
	replace(text)
	config, err := LoadConfig(path)
	succeeds(f.t, err)
	client, err := f.tryConnect(config, options...)
	succeeds(f.t, err)
	f.t.Cleanup(func() { client.Close() })
	return client, replace
}

func TestCallsAndStreamsSurviveTheRevocationOfAReplacedToken(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		client, replace := f.follow(contextText(nodeA, "old"))
		replace(contextText(nodeA, "new"))
		f.locked(func() { f.token = "new" })
		succeeds(t, get(t, client))

		f.changes = func(request *pb.ChangesRequest, out grpc.ServerStreamingServer[pb.ChangesResponse]) error {
			out.Send(&pb.ChangesResponse{Ts: request.After + 1, Changes: []*pb.Change{{Key: []byte(tokenOf(out.Context()))}}})
			return errDenied
		}
		var got []string
		for event, err := range client.Watch(t.Context(), SingleKey("k")) {
			if err != nil {
				failsWith(t, err, ErrForbidden)
				break
			}
			got = append(got, fmt.Sprint(event.Changes[0].Key, event.Timestamp))
			replace(contextText(nodeA, "newer"))
		}
		equal(t, got, []string{"new1", "newer2"})
		failsWith(t, get(t, client), ErrUnauthenticated)
	})
}

func TestWriteInDoubtIsNotRepeatedWithAnotherToken(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		client, replace := f.follow(contextText(nodeA, "old"))
		var tokens []string
		f.txn = func(ctx context.Context, _ *pb.TxnRequest) (*pb.TxnResponse, error) {
			tokens = append(tokens, tokenOf(ctx))
			replace(contextText(nodeA, "new"))
			return &pb.TxnResponse{}, []error{errProxy, errRevoked, nil}[len(tokens)-1]
		}
		failsWith(t, increment(t.Context(), client), ErrUnknownOutcome)
		succeeds(t, increment(t.Context(), client))
		equal(t, tokens, []string{"old", "old", "new"})
	})
}

func TestCallInProgressSurvivesTheReplacementOfItsGateway(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		client, replace := f.follow(contextText(nodeA, "t"))
		f.graph = func(*pb.GraphWriteRequest) (*pb.GraphWriteResponse, error) {
			time.Sleep(3 * reloadInterval)
			return &pb.GraphWriteResponse{}, nil
		}
		replace(contextText(nodeB, "t"))
		for range 2 {
			succeeds(t, client.Graph("g").PutVertex(t.Context(), Vertex{}))
		}
		equal(t, []int{f.count("GraphWrite", nodeA), f.count("GraphWrite", nodeB)}, []int{1, 1})
	})
}

// selfSigned returns a certificate for the nodes, and the line of a context that trusts it.
func selfSigned(t *testing.T) (*tls.Certificate, string) {
	public, private, err := ed25519.GenerateKey(rand.Reader)
	succeeds(t, err)
	template := &x509.Certificate{IPAddresses: []net.IP{{127, 0, 0, 1}}, NotAfter: time.Now().Add(time.Hour)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	succeeds(t, err)
	line := fmt.Sprintf("gateway-ca = %q\n", pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: private}, line
}

func TestNewCAIsUsedAndUnusableFilesAreIgnored(t *testing.T) {
	withCluster(t, func(t *testing.T, f *fakeCluster) {
		var served atomic.Pointer[tls.Certificate]
		first, firstCA := selfSigned(t)
		second, secondCA := selfSigned(t)
		served.Store(first)
		f.serverOptions = []grpc.ServerOption{grpc.Creds(credentials.NewTLS(&tls.Config{
			GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return served.Load(), nil },
		}))}
		f.restart(nodeA)
		f.token = "t"
		var applied []bool
		hooks := Hooks{Reload: func(err error) { f.locked(func() { applied = append(applied, err == nil) }) }}
		client, replace := f.follow(contextText(nodeA, "t")+firstCA, WithHooks(hooks))
		for _, text := range []string{
			"",
			contextText(nodeA, "wrong"),
			contextText(nodeA, "wrong") + secondCA[:100],
			contextText("no port", "wrong") + secondCA,
			"cluster-id = 'other'\ngateways = ['a:1']\ntoken = 'wrong'\n" + secondCA,
		} {
			replace(text)
			time.Sleep(2 * reloadInterval)
			f.restart(nodeA)
			succeeds(t, get(t, client))
		}
		served.Store(second)
		f.restart(nodeA)
		replace(contextText(nodeA, "t") + secondCA)
		succeeds(t, get(t, client))
		synctest.Wait()
		f.locked(func() { equal(t, applied, append(make([]bool, 5), true)) })
	})
}

func TestReloadKeepsWhatTheProgramHasChanged(t *testing.T) {
	text := []byte(contextText(nodeA, "old"))
	config := Config{Gateways: []string{"localhost:9"}, Token: "old", file: &contextFile{text: text}}
	config, err := config.updated([]byte(contextText(nodeB, "new")))
	succeeds(t, err)
	equal(t, []string{config.Gateways[0], config.Token}, []string{"localhost:9", "new"})
}
