//go:build e2e && linux && amd64

package chaos

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// spareHost is the address of the test's own namespace, in which these tests start a fourth machine.
const spareHost = 254

// startOnSpareHost starts a node from a data directory, at an address that the cluster does not know.
func (c *chaos) startOnSpareHost(dir string) *localcluster.Process {
	c.t.Helper()
	p := &localcluster.Process{LogPath: dir + ".spare.log", Command: func() (string, []string) {
		return binary(), []string{
			"start", "--data-dir", dir, "--insecure", "--memory", "256MiB", "--listen", host(spareHost) + ":7400",
			"--peer", host(spareHost) + ":7401", "--http", host(spareHost) + ":7402",
		}
	}}
	if err := p.Start(); err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(p.Kill)
	return p
}

func (c *chaos) cutOff(node int, from ...int) {
	c.t.Helper()
	cut := make(map[link]int)
	for _, other := range from {
		cut[link{node, other}] = 100
		cut[link{other, node}] = 100
	}
	if err := c.net.worsen(cut); err != nil {
		c.t.Fatal(err)
	}
}

// The old address drops all packets, and the peers' connections to it are still open.
func TestNodeReturnsAtANewAddressAfterAPowerCut(t *testing.T) {
	c := newChaos(t, 3)
	c.cutOff(3, 1, 2, spareHost)
	c.Kill(c.Nodes[2], "its power is cut")
	c.startOnSpareHost(c.Nodes[2].Dir)
	c.Client = c.NewClient(client.Options{Endpoints: []string{host(spareHost) + ":7400"}})
	c.Healthy(3)

	c.Kill(c.Nodes[0], "the quorum must need the moved node")
	if _, err := c.Client.KV.Put(poll.Context(t, time.Minute), []byte("a"), []byte("1")); err != nil {
		t.Fatal(err)
	}
}

// Node 1 cannot reach the original, and would take its copy for a moved disk.
func TestCopyExitsAlthoughALinkOfItsOriginalIsBroken(t *testing.T) {
	c := newChaos(t, 3)
	original := c.Nodes[2]
	dir := filepath.Join(t.TempDir(), "copy")
	original.Pause()
	err := errors.Join(awaitState(original.PID(), "T"), os.CopyFS(dir, os.DirFS(original.Dir)))
	original.Resume()
	if err != nil {
		t.Fatal(err)
	}
	c.cutOff(3, 1)
	copied := c.startOnSpareHost(dir)
	poll.True(t, "the copy to exit", func() bool { return !copied.Running() })
	if log := copied.LogTail(4000); !strings.Contains(log, "is a copy") || strings.Contains(log, "connected to peer") {
		t.Errorf("the copy must exit before it contacts a peer:\n%s", log)
	}
	if _, err := c.net.heal(); err != nil {
		t.Fatal(err)
	}
	c.Healthy(3)
}
