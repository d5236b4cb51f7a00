//go:build e2e

package powercut

import (
	"context"
	"flag"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

var longer = flag.Duration("longer", 0, "go on with power cuts for so long, on each file system")

// loaded is how long clients write before a power cut.
const loaded = 1500 * time.Millisecond

// The nodes lose their power one after another while the others continue, and then twice all at
// once. No acknowledged write or event is lost (invariants 1 and 3).
func TestPowerCuts(t *testing.T) {
	t.Parallel()
	for _, kind := range []string{"ext4", "xfs"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			needPower(t, "losetup", "mkfs."+kind)
			c := form(t, binary, 3, kind)
			l := newLoad(t, c, "raft")
			end := time.Now().Add(*longer)
			for pass := 0; pass == 0 || time.Now().Before(end); pass++ {
				l.start(t)
				for i := range c.Nodes {
					proctest.Pause(t.Context(), loaded)
					c.cut(t, i)
					c.Healthy(3)
				}
				l.stop()
				if x := l.judge(t); !x.none() {
					t.Fatalf("one node after another lost its power, and of what was acknowledged is lost: %+v", x)
				}
				for range 2 {
					l.start(t)
					proctest.Pause(t.Context(), loaded)
					c.cut(t, 0, 1, 2)
					l.stop()
					c.Healthy(3)
					if x := l.judge(t); !x.none() {
						t.Fatalf("all nodes lost their power, and of what was acknowledged is lost: %+v", x)
					}
				}
			}
			if l.splits == 0 {
				t.Errorf("no range was split in %d rounds", l.rounds)
			}
		})
	}
}

// A single node must recover without help.
func TestPowerCutsOfASingleNode(t *testing.T) {
	t.Parallel()
	needPower(t, "losetup", "mkfs.ext4")
	c := form(t, binary, 1, "ext4")
	l := newLoad(t, c, "raft")
	for range 2 {
		l.start(t)
		proctest.Pause(t.Context(), loaded)
		c.cut(t, 0)
		l.stop()
		c.Healthy(1)
		if x := l.judge(t); !x.none() {
			t.Fatalf("the node lost its power, and of what was acknowledged is lost: %+v", x)
		}
	}
}

// All replicas of a chain but one lose power at the same time, once for each pair, and then all of
// them do. No acknowledged write is lost.
func TestPowerCutsOfChains(t *testing.T) {
	t.Parallel()
	needPower(t, "losetup", "mkfs.ext4")
	c := form(t, binary, 3, "ext4")
	l := newLoad(t, c, "chain")
	for _, lose := range [][]int{{0, 1}, {1, 2}, {2, 0}, {0, 1, 2}} {
		l.start(t)
		proctest.Pause(t.Context(), loaded)
		c.cut(t, lose...)
		l.stop()
		c.Healthy(3)
		if x := l.judge(t); !x.none() {
			t.Fatalf("%d nodes lost their power, and of what was acknowledged is lost: %+v", len(lose), x)
		}
	}
}

// This is the control experiment: a build that does not fsync loses acknowledged data, and the
// checks must detect that.
func TestPowerCutsDetectMissingFsync(t *testing.T) {
	t.Parallel()
	for _, protocol := range []string{"raft", "chain"} {
		t.Run(protocol, func(t *testing.T) {
			t.Parallel()
			noticed(t, protocol)
		})
	}
}

func noticed(t *testing.T, protocol string) {
	needPower(t, "losetup", "mkfs.ext4")
	c := form(t, nosyncs, 3, "ext4")
	l := newLoad(t, c, protocol)
	proctest.Pause(t.Context(), time.Second)
	l.start(t)
	proctest.Pause(t.Context(), loaded)
	c.cut(t, 0, 1, 2)
	l.stop()
	emptied := false
	poll.Until(t, 30*time.Second, "nodes that answer, or ended", func(ctx context.Context) string {
		why := c.settled(ctx)
		if emptied = strings.Contains(why, "this node holds no replica of range 1"); emptied {
			return ""
		}
		return why
	})
	if emptied {
		t.Log("the nodes have lost all that they had")
		return
	}
	for _, n := range c.Nodes {
		if !n.Running() {
			t.Logf("node %d, which never synced, does not come back", n.Index)
			return
		}
	}
	// A cluster that has lost its promises may do anything, so one loss is enough.
	for _, n := range c.Nodes {
		lost, err := l.lostPuts(t, c.NewClient(client.Options{Endpoints: []string{n.Address}}))
		if err != nil {
			t.Logf("what was written cannot be read any more: %v", err)
		}
		if err != nil || lost > 0 {
			return
		}
	}
	if x := l.judge(t); x.none() {
		t.Fatal("without a sync nothing was lost: the power was not cut")
	}
}
