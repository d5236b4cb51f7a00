package node

import (
	"context"
	"fmt"
	"net/http"
	"regexp"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	grpcstatus "google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func startForRestore(t *testing.T) *Node {
	t.Helper()
	o := testOptions(t.TempDir())
	o.ForRestore, o.HTTPAPI = true, true
	return start(t, o)
}

// callEmpty sends an empty request to a method of any kind, and does not retry it.
func callEmpty(t *testing.T, n *Node, method string) error {
	t.Helper()
	conn, err := grpc.NewClient("passthrough:///"+n.Address(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	return conn.Invoke(poll.Context(t, 20*time.Second), method, &emptypb.Empty{}, &emptypb.Empty{})
}

func wantAwaitsRestore(t *testing.T, what string, err error) {
	t.Helper()
	unavailable := grpcstatus.Code(err) == codes.Unavailable || client.ReasonOf(err) == client.ReasonUnavailable
	if !unavailable || !strings.Contains(err.Error(), "waits for a restore") {
		t.Errorf("%s: %v, want the error of a cluster that waits for a restore", what, err)
	}
}

func wantPostUnavailable(t *testing.T, address, path, body string) {
	t.Helper()
	response, err := http.Post("http://"+address+path, "application/json", strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusServiceUnavailable {
		t.Errorf("%s: %s, want 503", path, response.Status)
	}
}

func TestRestoreWaitRejectsApplicationsOnEveryAPI(t *testing.T) {
	t.Parallel()
	n := startForRestore(t)
	served := regexp.MustCompile(`^/grpc\.|^/almanac\.v1\.(Cluster/|Access/|Backups/Load|Keyspaces/List|KV/Stream)`)
	for service, info := range memberOf(n).servers.client.GetServiceInfo() {
		for _, m := range info.Methods {
			if method := "/" + service + "/" + m.Name; !served.MatchString(method) {
				wantAwaitsRestore(t, method, callEmpty(t, n, method))
			}
		}
	}
	wantPostUnavailable(t, n.HTTPAddress(), almanacv1.Events_CreateTopic_FullMethodName, `{"name":"t"}`)
	wantPostUnavailable(t, n.Address(), "/v3/kv/put", `{"key":"YQ=="}`)
	// The restore may create this user, so the worker must retry.
	wantPostUnavailable(t, n.HTTPAddress(), almanacv1.Access_Login_FullMethodName, `{"user":"shop","password":"x"}`)

	ctx := poll.Context(t, 20*time.Second)
	c, err := client.Open(ctx, client.Options{Endpoints: []string{n.Address()}, RetryFor: -1})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	_, err = c.KV.Put(ctx, []byte("k"), nil)
	wantAwaitsRestore(t, "a put on a KV stream", err)

	poll.Until(t, 20*time.Second, "readiness", func(ctx context.Context) error {
		if code, body, err := ask(ctx, n, http.MethodGet, "/readyz"); code != http.StatusOK {
			return fmt.Errorf("%d %s %v", code, body, err)
		}
		return nil
	})
}

func TestRestoreWaitCoversAllNodesAndEndsPermanently(t *testing.T) {
	t.Parallel()
	const probe = almanacv1.Events_ListTopics_FullMethodName
	options := joined(t, 3)
	options[2].ForRestore = true // not the founder that coordinates
	options[2].HTTPAPI = true
	nodes := startAll(t, options)
	// Workers also meet the new nodes before they form a cluster.
	wantPostUnavailable(t, nodes[2].HTTPAddress(), almanacv1.Records_Write_FullMethodName, "{}")
	ctx := poll.Context(t, time.Minute)
	if _, _, err := nodes[0].bootstrapper.Init(ctx, 0); err != nil {
		t.Fatal(err)
	}
	members(t, nodes)

	stop(nodes[1])
	nodes[1] = start(t, options[1])
	late := testOptions(t.TempDir())
	late.Tick, late.Join = options[0].Tick, options[0].Join
	nodes = append(nodes, start(t, late))
	members(t, nodes)
	for _, n := range nodes {
		awaitLevel(t, n)
		wantAwaitsRestore(t, n.Address(), callEmpty(t, n, probe))
	}

	if _, err := connect(t, nodes[0]).Backups.Load(ctx, &almanacv1.BackupsLoadRequest{Abort: true}); err != nil {
		t.Fatal(err)
	}
	put(t, connect(t, nodes[3]), "k", "v")
	poll.True(t, "an idle node to record the end", func() bool { return !nodes[2].self.Identity().AwaitsRestore })
	stop(nodes[2])
	if !memberOf(start(t, options[2])).backups.WaitEnded() {
		t.Error("a restart with the flag began the wait again")
	}
}
