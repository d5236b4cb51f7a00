//go:build e2e

package badinput

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/server/node"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// binary builds the almanac binary once.
var binary = sync.OnceValues(func() (string, error) {
	dir, err := os.MkdirTemp("", "badinput")
	if err != nil {
		return "", err
	}
	built = dir
	return proctest.Build(dir)
})

func TestMain(m *testing.M) {
	tier.ClearEnvironment()
	code := m.Run()
	if built != "" {
		os.RemoveAll(built)
	}
	os.Exit(code)
}

var built string // path of the binary; empty if no test needed it

// shell runs commands with -o json.
type shell struct{ endpoints string }

type outcome struct {
	code   int
	stdout string
	stderr string
	failure
}

// failure is an error in JSON.
type failure struct {
	Error, Reason, Remedy string
}

func (s shell) run(t *testing.T, in string, args ...string) outcome {
	t.Helper()
	o, err := s.try(t, in, args...)
	if err != nil {
		t.Fatalf("%v: %v", args, err)
	}
	return o
}

// try does the same as run, on any goroutine. It returns an error if the command did not end by
// itself.
func (s shell) try(t *testing.T, in string, args ...string) (outcome, error) {
	t.Helper()
	path, err := binary()
	if err != nil {
		return outcome{}, err
	}
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, path, append(args, "-o", "json")...)
	cmd.Env = append(os.Environ(), "ALMANAC_ENDPOINTS="+s.endpoints)
	cmd.Stdin = strings.NewReader(in)
	var out, errOut bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &errOut
	err = cmd.Run()
	var exit *exec.ExitError
	if err != nil && !errors.As(err, &exit) || ctx.Err() != nil {
		return outcome{}, errors.Join(err, ctx.Err())
	}
	o := outcome{code: cmd.ProcessState.ExitCode(), stdout: out.String(), stderr: errOut.String()}
	wantNoTrace(t, o.stderr)
	lines := strings.Split(strings.TrimSpace(o.stderr), "\n")
	if o.code != 0 {
		if err := json.Unmarshal([]byte(lines[len(lines)-1]), &o.failure); err != nil {
			t.Errorf("%.200v: exit %d, and stderr is no JSON: %.500s", args, o.code, o.stderr)
		}
	}
	return o, nil
}

// refused runs a command that must fail with this exit code and reason. Its error must contain
// says.
func (s shell) refused(t *testing.T, code int, reason, says, in string, args ...string) {
	t.Helper()
	o := s.run(t, in, args...)
	if o.code != code || o.Reason != reason || o.Error == "" || o.Remedy == "" {
		t.Errorf("%.200v: exit %d, %.300s; want exit %d, reason %s and a remedy", args, o.code, o.stderr, code, reason)
	}
	if !strings.Contains(o.Error+" "+o.Remedy, says) {
		t.Errorf("%.200v: %.300s does not say %q", args, o.stderr, says)
	}
}

func (s shell) ok(t *testing.T, args ...string) string {
	t.Helper()
	o := s.run(t, "", args...)
	if o.code != 0 {
		t.Fatalf("%v: exit %d: %s", args, o.code, o.stderr)
	}
	return o.stdout
}

var trace = regexp.MustCompile(`(?m)^panic:|^fatal error:|^goroutine \d+ `)

func wantNoTrace(t *testing.T, output string) {
	t.Helper()
	if at := trace.FindStringIndex(output); at != nil {
		t.Errorf("the process crashed: %.3000s", output[at[0]:])
	}
}

// processes runs nodes as processes. At the end it checks that their logs contain no crash.
func processes(t *testing.T, nodes int) *localcluster.Cluster {
	t.Helper()
	return processesWithin(t, "1GiB", nodes)
}

func processesWithin(t *testing.T, memory string, nodes int) *localcluster.Cluster {
	t.Helper()
	path, err := binary()
	if err != nil {
		t.Fatal(err)
	}
	c, err := localcluster.New(localcluster.Options{Binary: path, Dir: t.TempDir(), Nodes: nodes, Memory: memory})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		c.StopAll(ctx)
		for _, n := range c.Nodes {
			wantNoTrace(t, n.LogTail(1<<20))
		}
	})
	return c
}

// single runs one node.
func single(t *testing.T) (*localcluster.Node, shell) {
	t.Helper()
	return only(t, processes(t, 1))
}

// frugal runs one node with so little memory that garbage is collected soon. So if its memory
// grows, the node uses it.
func frugal(t *testing.T) (*localcluster.Node, shell) {
	t.Helper()
	return only(t, processesWithin(t, "256MiB", 1))
}

func only(t *testing.T, c *localcluster.Cluster) (*localcluster.Node, shell) {
	t.Helper()
	if err := c.StartAll(); err != nil {
		t.Fatal(err)
	}
	poll.True(t, "the node answers", c.Nodes[0].AcceptsConnections)
	s := shell{c.Endpoints()}
	s.ok(t, "kv", "put", "witness", "unharmed")
	return c.Nodes[0], s
}

// unharmed checks that a node still works and has its data.
func unharmed(t *testing.T, n *localcluster.Node, s shell) {
	t.Helper()
	if !n.Running() {
		t.Fatalf("the node is gone: %s", n.LogTail(4096))
	}
	if out := s.ok(t, "kv", "get", "witness"); !strings.Contains(out, "unharmed") {
		t.Errorf("the node answers %q", out)
	}
}

// quick returns options for a node in this process, on free ports.
func quick(dir string) node.Options {
	return node.Options{
		DataDir: dir, Listen: "127.0.0.1:0", Peer: "127.0.0.1:0", HTTP: "127.0.0.1:0",
		Memory: 128 << 20, Tick: 20 * time.Millisecond, TimerResolution: time.Millisecond,
	}
}

func stop(n *node.Node) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	n.Stop(ctx)
}

func connect(t *testing.T, o client.Options, addresses ...string) *client.Client {
	t.Helper()
	o.Endpoints = addresses
	c, err := client.Open(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return c
}
