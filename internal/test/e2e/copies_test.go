//go:build e2e

package e2e

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// snapshot copies the directory of a running node into that of another one.
func (c *cluster) snapshot(original, to *localcluster.Node) {
	c.t.Helper()
	original.Pause()
	defer original.Resume()
	poll.Until(c.t, time.Minute, "a copy of the directory", func(context.Context) error {
		// The copy fails if the signal has not stopped the node yet, and that deletes a file.
		return errors.Join(os.RemoveAll(to.Dir), os.CopyFS(to.Dir, os.DirFS(original.Dir)))
	})
}

// wantRejected waits until a copy has exited, and checks that it has said why.
func (c *cluster) wantRejected(copied, original *localcluster.Node) {
	c.t.Helper()
	poll.True(c.t, "the copy to exit", func() bool { return !copied.Running() })
	log := copied.LogTail(8000)
	for _, text := range []string{"the data directory is a copy", "still running at " + original.Peer, "keep this"} {
		if !strings.Contains(log, text) {
			c.t.Errorf("the copy's log lacks %q:\n%s", text, log)
		}
	}
	if copied.ExitError() == nil || !isRefused(copied) {
		c.t.Errorf("the copy has exited with %v, and may have no marker", copied.ExitError())
	}
}

// wantOriginals checks that the cluster consists of its first processes, and that each one serves.
func (c *cluster) wantOriginals() {
	c.t.Helper()
	c.Healthy(len(c.Nodes))
	listed := retried(c.t, "the nodes", c.Client.Cluster.Nodes)
	for _, n := range c.Nodes {
		if !n.Running() || isRefused(n) {
			c.t.Fatalf("node %d has been evicted:\n%s", n.Index, n.LogTail(2000))
		}
		if !slices.ContainsFunc(listed, func(d *almanacv1.Node) bool { return d.GetAddress() == n.Address }) {
			c.t.Errorf("the cluster has replaced node %d: %v", n.Index, listed)
		}
		if a := run(c.t, time.Minute, "", binary, "--endpoints", n.Address, "kv", "put", "k", "v"); a.code != 0 {
			c.t.Errorf("node %d does not serve: %+v", n.Index, a)
		}
	}
}

func isRefused(n *localcluster.Node) bool {
	_, err := os.Stat(filepath.Join(n.Dir, "REFUSED"))
	return err == nil
}

// The copies list each other in --join, as in a rehearsed restore.
func TestCopiesOfRunningNodesExit(t *testing.T) {
	t.Parallel()
	c := start(t, 3)
	for _, test := range []struct {
		name  string
		nodes int
		// With its original's settings, a copy cannot tell that it is one, so only peers can.
		advertisesOriginal bool
	}{
		{name: "one node", nodes: 1},
		{name: "all nodes", nodes: 3},
		{name: "one node with the original's address", nodes: 1, advertisesOriginal: true},
		{name: "all nodes with the originals' addresses", nodes: 3, advertisesOriginal: true},
	} {
		t.Log(test.name)
		copies := layOut(t, 3).Nodes[:test.nodes]
		for i, n := range copies {
			c.snapshot(c.Nodes[i], n)
			if test.advertisesOriginal {
				with(n, "--advertise-peer", c.Nodes[i].Peer)
			}
		}
		for _, n := range copies {
			c.Restart(n)
		}
		for i, n := range copies {
			c.wantRejected(n, c.Nodes[i])
		}
		c.wantOriginals()
	}
}

func TestCopyWaitsWhileItsOriginalIsFrozen(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 3)
	original := c.Nodes[2]
	startWaitingCopy := func() *localcluster.Node {
		copied := layOut(t, 3).Nodes[2]
		c.snapshot(original, copied)
		original.Pause()
		c.Restart(copied)
		c.says(copied, "waiting to learn whether the previous process")
		proctest.Pause(t.Context(), 20*time.Second) // longer than any timeout of a probe
		if !copied.Running() || isRefused(copied) {
			t.Fatalf("suspicion has ended the copy:\n%s", copied.LogTail(2000))
		}
		return copied
	}

	copied := startWaitingCopy()
	original.Resume()
	c.wantRejected(copied, original)
	c.wantOriginals()

	moved := startWaitingCopy()
	c.Kill(original, "it has been replaced")
	c.Healthy(3)
	if a := run(t, time.Minute, "", binary, "--endpoints", moved.Address, "kv", "get", "k"); a.code != 0 {
		t.Errorf("the moved node does not serve: %+v", a)
	}
}
