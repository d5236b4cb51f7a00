//go:build e2e

package powercut

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var scratch string // directory of the binaries

func TestMain(m *testing.M) {
	tier.ClearEnvironment()
	if name := os.Getenv(syncerFile); name != "" {
		syncer(name)
		os.Exit(1)
	}
	dir, err := os.MkdirTemp("", "almanac-powercut-")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	scratch = dir
	code := m.Run()
	_ = os.RemoveAll(dir)
	os.Exit(code)
}

// These build the almanac binary, and one that does not sync.
var (
	binary  = sync.OnceValues(func() (string, error) { return proctest.Build(filepath.Join(scratch, "sync")) })
	nosyncs = sync.OnceValues(func() (string, error) {
		return proctest.Build(filepath.Join(scratch, "nosync"), "-tags", "nosync")
	})
)

// needPower skips the test unless ALMANAC_POWER is set. Then the given commands must exist.
func needPower(t *testing.T, commands ...string) {
	t.Helper()
	if !tier.Enabled("ALMANAC_POWER") {
		t.Skip("mounts file systems, as root; run with ALMANAC_POWER=1 go test -tags e2e ./internal/test/powercut -v")
	}
	if os.Geteuid() != 0 {
		t.Fatal("only root mounts file systems")
	}
	for _, c := range commands {
		if _, err := exec.LookPath(c); err != nil {
			t.Fatalf("%v; install e2fsprogs, xfsprogs and mount", err)
		}
	}
}

// cluster is a cluster in which each node has its own disk.
type cluster struct {
	*proctest.Cluster
	disks []*disk
	began time.Time // time of the last power cut
}

// form runs a cluster of a binary on disks of one kind.
func form(t *testing.T, build func() (string, error), nodes int, kind string) *cluster {
	t.Helper()
	program, err := build()
	if err != nil {
		t.Fatal(err)
	}
	var disks []*disk
	for range nodes {
		disks = append(disks, newDisk(t, kind))
	}
	c := &cluster{disks: disks, Cluster: proctest.NewCluster(t, localcluster.Options{
		Binary: program, Dir: t.TempDir(), Nodes: nodes, Memory: "128MiB",
	})}
	for i, n := range c.Nodes {
		n.Dir = filepath.Join(disks[i].dir, "data")
	}
	c.Form()
	return c
}

// cut cuts the power of several nodes at almost the same time. Then it restores the power and
// starts the nodes.
//
// It stops each node before its disk. On a file system that is shut down, some syncs succeed
// that did nothing. A machine without power cannot hear that, so the node must not hear it
// either and acknowledge lost data.
func (c *cluster) cut(t *testing.T, nodes ...int) {
	t.Helper()
	c.began = time.Now()
	var wg sync.WaitGroup
	for _, i := range nodes {
		wg.Go(func() {
			if err := errors.Join(freeze(c.Nodes[i].PID()), c.disks[i].cut()); err != nil {
				t.Errorf("node %d: %v", i+1, err)
			}
			c.Nodes[i].Kill()
		})
	}
	wg.Wait()
	for _, i := range nodes {
		c.disks[i].power(t)
		c.Restart(c.Nodes[i])
	}
}

// settled waits until each node answers a read of the catalogue or has ended.
func (c *cluster) settled(ctx context.Context) string {
	for _, n := range c.Nodes {
		if !n.Running() {
			return ""
		}
	}
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	if _, err := c.Client.Cluster.Ranges(ctx, "", ""); err != nil {
		return err.Error()
	}
	return ""
}
