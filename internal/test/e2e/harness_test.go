//go:build e2e

package e2e

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// binary is the path of the almanac binary, which is built once.
var binary string

func TestMain(m *testing.M) {
	tier.ClearEnvironment()
	if !tier.Processes() {
		os.Exit(m.Run()) // every test skips
	}
	dir, err := os.MkdirTemp("", "almanac-e2e-")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	code := 1
	if binary, err = proctest.Build(dir); err != nil {
		fmt.Fprintln(os.Stderr, err)
	} else {
		code = m.Run()
	}
	_ = os.RemoveAll(dir)
	os.Exit(code)
}

// cluster is a cluster of processes, with a client of all its nodes.
type cluster struct {
	*proctest.Cluster
	t    *testing.T
	seen map[string]bool // stores that were set aside, see damage_test.go
}

// layOut prepares a cluster of n nodes but starts none.
func layOut(t *testing.T, n int, args ...string) *cluster {
	t.Helper()
	tier.NeedProcesses(t)
	return &cluster{
		t: t, seen: make(map[string]bool),
		Cluster: proctest.NewCluster(t, localcluster.Options{Binary: binary, Dir: t.TempDir(), Nodes: n, Args: args}),
	}
}

// with gives a node more flags from its next start on.
func with(n *localcluster.Node, flags ...string) {
	command := n.Command
	n.Command = func() (string, []string) {
		program, args := command()
		return program, append(args, flags...)
	}
}

// start runs n nodes, forms a cluster and waits until it is healthy.
func start(t *testing.T, n int) *cluster {
	t.Helper()
	c := layOut(t, n)
	c.Form()
	return c
}

// answer is the result of a command.
type answer struct {
	out, err string
	code     int
	took     time.Duration
}

// run runs a program until it ends. On a quiet machine that takes no longer than limit.
func run(t *testing.T, limit time.Duration, in, program string, args ...string) answer {
	t.Helper()
	ctx := poll.Context(t, limit)
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Stdin = strings.NewReader(in)
	var out, errOut bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &errOut
	began := time.Now()
	err := cmd.Run()
	a := answer{out: out.String(), err: errOut.String(), took: time.Since(began)}
	var exit *exec.ExitError
	switch {
	case ctx.Err() != nil:
		t.Fatalf("%s %s did not end within %v\n%s%s",
			filepath.Base(program), strings.Join(args, " "), limit, a.out, a.err)
	case errors.As(err, &exit):
		a.code = exit.ExitCode()
	case err != nil:
		t.Fatal(err)
	}
	return a
}

// cli runs an almanac command against the cluster.
func (c *cluster) cli(args ...string) answer {
	c.t.Helper()
	return run(c.t, time.Minute, "", binary, append([]string{"--endpoints", c.Endpoints()}, args...)...)
}
