//go:build e2e

package e2e

import (
	"context"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// apiServer is a running kube-apiserver.
type apiServer struct {
	*testing.T
	client http.Client
	url    string
}

func needAPIServer(t *testing.T) string {
	tier.NeedProcesses(t)
	return tier.Program(t, "ALMANAC_KUBE_APISERVER", "`.ci/run kubernetes` installs the program")
}

// startAPIServer starts an API server that stores its data at the comma-separated endpoints.
func startAPIServer(t *testing.T, endpoints string, flags ...string) *apiServer {
	program, dir := needAPIServer(t), t.TempDir()
	key, keyErr := rsa.GenerateKey(rand.Reader, 2048)
	ports, err := localcluster.FreePorts(1)
	if err = errors.Join(err, keyErr); err != nil {
		t.Fatal(err)
	}
	keyFile, tokens := filepath.Join(dir, "accounts.key"), filepath.Join(dir, "tokens.csv")
	block := &pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(key)}
	p := &localcluster.Process{LogPath: filepath.Join(dir, "log"), Command: func() (string, []string) {
		return program, append(flags,
			"--etcd-servers=http://"+strings.ReplaceAll(endpoints, ",", ",http://"), "--cert-dir="+dir,
			"--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", fmt.Sprint("--secure-port=", ports[0]),
			"--endpoint-reconciler-type=none", "--service-cluster-ip-range=192.0.2.0/24", "--authorization-mode=RBAC",
			"--token-auth-file="+tokens, "--service-account-issuer=https://localhost",
			"--service-account-key-file="+keyFile, "--service-account-signing-key-file="+keyFile,
			"--event-ttl=3s", "--etcd-compaction-interval=5s")
	}}
	if err := errors.Join(os.WriteFile(keyFile, pem.EncodeToMemory(block), 0o600),
		os.WriteFile(tokens, []byte("secret,admin,1,system:masters\n"), 0o600), p.Start()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if p.Kill(); t.Failed() {
			t.Log(p.LogTail(4 << 10))
		}
	})
	s := &apiServer{T: t, url: fmt.Sprint("https://127.0.0.1:", ports[0])}
	s.client.Transport = &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}
	s.await("GET /readyz", "", http.StatusOK)
	return s
}

// kubeObject has the fields of Kubernetes' objects, lists and errors that the tests read.
type kubeObject struct {
	Metadata struct {
		Name, ResourceVersion, Continue string
		RemainingItemCount              int
	}
	Items []kubeObject
	Code  int
}

func (s *apiServer) open(ctx context.Context, request, body string) (*http.Response, error) {
	method, path, _ := strings.Cut(request, " ")
	r, err := http.NewRequestWithContext(ctx, method, s.url+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	r.Header = http.Header{"Authorization": {"Bearer secret"}, "Content-Type": {"application/json"}}
	if method == http.MethodPatch {
		r.Header.Set("Content-Type", "application/merge-patch+json")
	}
	return s.client.Do(r)
}

func (s *apiServer) try(ctx context.Context, request, body string, status int) (o kubeObject, err error) {
	response, err := s.open(ctx, request, body)
	if err != nil {
		return o, err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil || response.StatusCode != status {
		return o, fmt.Errorf("%s: got %s %.600s, %v; want the status %d", request, response.Status, text, err, status)
	}
	_ = json.Unmarshal(text, &o) // health checks respond with text
	return o, nil
}

func (s *apiServer) do(request, body string, status int) kubeObject {
	s.Helper()
	o, err := s.try(poll.Context(s, time.Minute), request, body, status)
	if err != nil {
		s.Fatal(err)
	}
	return o
}

// await repeats a request until it has the given status.
func (s *apiServer) await(request, body string, status int) (o kubeObject) {
	s.Helper()
	poll.Until(s, 30*time.Second, request, func(ctx context.Context) (err error) {
		o, err = s.try(ctx, request, body, status)
		return err
	})
	return o
}

// watch returns a function that checks the next event, such as "ADDED name".
func (s *apiServer) watch(path, revision string) func(want string) {
	response, err := s.open(poll.Context(s, 3*time.Minute), "GET "+path+"?watch=1&resourceVersion="+revision, "")
	if err != nil {
		s.Fatal(err)
	}
	s.Cleanup(func() { _ = response.Body.Close() })
	events := json.NewDecoder(response.Body)
	return func(want string) {
		s.Helper()
		var e struct {
			Type   string
			Object kubeObject
		}
		if err := events.Decode(&e); err != nil || e.Type+" "+e.Object.Metadata.Name != want {
			s.Fatalf("got the event %+v, %v; want %s", e, err, want)
		}
	}
}

const configMaps = "/api/v1/namespaces/test/configmaps"

func configMap(name, revision, value string) string {
	return fmt.Sprintf(`{"metadata":{"name":%q,"resourceVersion":%q},"data":{"k":%q}}`, name, revision, value)
}

func (s *apiServer) checkObjects() {
	s.do("POST /api/v1/namespaces", `{"metadata":{"name":"test"}}`, http.StatusCreated)
	next := s.watch(configMaps, s.await("GET "+configMaps, "", http.StatusOK).Metadata.ResourceVersion)
	first := s.do("POST "+configMaps, configMap("a", "", "1"), http.StatusCreated).Metadata.ResourceVersion
	s.do("POST "+configMaps, configMap("a", "", "1"), http.StatusConflict)
	s.do("PUT "+configMaps+"/a", configMap("a", first, "2"), http.StatusOK)
	s.do("PUT "+configMaps+"/a", configMap("a", first, "3"), http.StatusConflict)
	s.do("DELETE "+configMaps+"/a", "", http.StatusOK)
	s.do("GET "+configMaps+"/a", "", http.StatusNotFound)
	for _, event := range []string{"ADDED a", "MODIFIED a", "DELETED a"} {
		next(event)
	}
	for i := range 25 {
		name := fmt.Sprintf("page%02d", i)
		s.do("POST "+configMaps, configMap(name, "", ""), http.StatusCreated)
		next("ADDED " + name)
	}
	token := ""
	for i, remaining := range []int{15, 5, 0} {
		page := s.do("GET "+configMaps+"?limit=10&continue="+url.QueryEscape(token), "", http.StatusOK)
		if page.Metadata.RemainingItemCount != remaining || len(page.Items) != min(10, 25-10*i) {
			s.Fatalf("page %d is %+v", i, page)
		}
		token = page.Metadata.Continue
		s.do(fmt.Sprint("DELETE ", configMaps, "/page2", i), "", http.StatusOK) // later pages still have it
	}
	s.await("GET "+configMaps+"?limit=1&resourceVersionMatch=Exact&resourceVersion="+first, "", http.StatusGone)
}

func (s *apiServer) checkCustomResource() {
	s.do("POST /apis/apiextensions.k8s.io/v1/customresourcedefinitions", `{"metadata":{"name":"things.example.com"},
		"spec":{"group":"example.com","scope":"Cluster","names":{"plural":"things","kind":"Thing"},"versions":[
		{"name":"v1","served":true,"storage":true,"schema":{"openAPIV3Schema":{"type":"object"}}}]}}`, http.StatusCreated)
	const things = "/apis/example.com/v1/things"
	next := s.watch(things, s.await("GET "+things, "", http.StatusOK).Metadata.ResourceVersion)
	s.do("POST "+things, `{"apiVersion":"example.com/v1","kind":"Thing","metadata":{"name":"a"}}`, http.StatusCreated)
	next("ADDED a")
}

// checkEventsExpire also covers watches without the cache, which events never use.
func (s *apiServer) checkEventsExpire() {
	const events = "/api/v1/namespaces/test/events"
	next := s.watch(events, s.do("GET "+events, "", http.StatusOK).Metadata.ResourceVersion)
	s.do("POST "+events, `{"metadata":{"name":"e"},"involvedObject":{"namespace":"test"}}`, http.StatusCreated)
	next("ADDED e")
	next("DELETED e")
}

func (s *apiServer) checkAll() {
	s.checkObjects()
	s.checkCustomResource()
	s.checkEventsExpire()
}

func TestKubernetesRunsOnEtcdAndAlmanac(t *testing.T) {
	needAPIServer(t)
	for _, flag := range []string{"--watch-cache=true", "--watch-cache=false"} {
		t.Run("etcd "+flag, func(t *testing.T) { startAPIServer(t, startEtcd(t), flag).checkAll() })
		t.Run("Almanac "+flag, func(t *testing.T) { startAPIServer(t, start(t, 3).Endpoints(), flag).checkAll() })
	}
}

// One watch lasts through all faults, and a list after each write must already contain it.
func TestKubernetesSurvivesKillsAndSplits(t *testing.T) {
	needAPIServer(t)
	c := start(t, 3)
	s := startAPIServer(t, c.Endpoints())
	s.do("POST /api/v1/namespaces", `{"metadata":{"name":"test"}}`, http.StatusCreated)
	next := s.watch(configMaps, s.await("GET "+configMaps, "", http.StatusOK).Metadata.ResourceVersion)
	created := 0
	write := func(name string) {
		s.await("POST "+configMaps, configMap(name, "", ""), http.StatusConflict) // some attempt has created it
		next("ADDED " + name)
		if created++; len(s.await("GET "+configMaps, "", http.StatusOK).Items) != created {
			t.Fatalf("a list after the creation of %s is stale", name)
		}
	}
	for i, key := range []string{"/registry/", "/registry/configmaps/test/m", "/registry/events/"} {
		c.mustRun("cluster", "split", key)
		write(fmt.Sprint("a", i))
		c.Kill(c.Nodes[i], "each node in turn")
		write(fmt.Sprint("z", i))
		c.Restart(c.Nodes[i])
		c.Healthy(3)
	}
	s.await("GET /readyz", "", http.StatusOK)
	s.checkEventsExpire()
}

// The API server fills its cache with pages of 10,000 objects, which here exceed a node's limit.
func TestKubernetesFillsItsCacheFromShortPages(t *testing.T) {
	needAPIServer(t)
	c := start(t, 1)
	const objects = 70
	t.Run("write", func(t *testing.T) {
		s := startAPIServer(t, c.Endpoints(), "--watch-cache=false")
		s.do("POST /api/v1/namespaces", `{"metadata":{"name":"test"}}`, http.StatusCreated)
		for i := range objects {
			s.do("POST "+configMaps, configMap(fmt.Sprint(i), "", strings.Repeat("x", 900<<10)), http.StatusCreated)
		}
	})
	s := startAPIServer(t, c.Endpoints())
	if list := s.await("GET "+configMaps+"?resourceVersion=0", "", http.StatusOK); len(list.Items) != objects {
		t.Errorf("the cache has %d objects", len(list.Items))
	}
}
