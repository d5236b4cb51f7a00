package node

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/server/bootstrap"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/test/faultfs"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// three forms a cluster of three nodes, whose client addresses stay when they restart.
func three(t *testing.T, changes ...func(*Options)) ([]Options, []*Node) {
	t.Helper()
	options := joined(t, 3)
	for i, addr := range freeAddresses(t, 3) {
		options[i].Listen = addr
		for _, change := range changes {
			change(&options[i])
		}
	}
	nodes := startAll(t, options)
	if _, _, err := nodes[0].bootstrapper.Init(poll.Context(t, 20*time.Second), 0); err != nil {
		t.Fatal(err)
	}
	members(t, nodes)
	for _, n := range nodes {
		poll.True(t, "the data directory has the final format", func() bool {
			return n.stores.dir.Supports(command.Level)
		})
	}
	return options, nodes
}

// damage changes a byte in the middle of the newest file that matches.
func damage(t *testing.T, dir, pattern string) {
	t.Helper()
	list, err := filepath.Glob(filepath.Join(dir, pattern))
	if err != nil || len(list) == 0 {
		t.Fatalf("no file %s: %v", pattern, err)
	}
	path := slices.Max(list)
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	end := len(bytes.TrimRight(b, "\x00"))
	if strings.HasSuffix(path, ".log") {
		end = min(end, 600) // the rest may be what the file had before
	}
	b[end/2] ^= 0x10
	if err := os.WriteFile(path, b, 0o600); err != nil {
		t.Fatal(err)
	}
}

// powerCutImage copies a running node's directory as a power cut would leave it. crash stops the
// node and replaces the directory with that copy.
func powerCutImage(t *testing.T, n *Node, dir string) (crash func()) {
	t.Helper()
	image := t.TempDir()
	if err := faultfs.Image(image, dir); err != nil {
		t.Fatal(err)
	}
	return func() {
		t.Helper()
		stop(n)
		if err := errors.Join(os.RemoveAll(dir), os.CopyFS(dir, os.DirFS(image))); err != nil {
			t.Fatal(err)
		}
	}
}

// whole waits until a node has a voting replica of every range.
func whole(t *testing.T, n *Node) {
	t.Helper()
	poll.Until(t, 20*time.Second, "the node is whole", func(ctx context.Context) error { return missing(ctx, n) })
}

// missing says which replica a node has yet to get; nil if it has one of every range.
func missing(ctx context.Context, n *Node) error {
	m := memberOf(n)
	if m == nil {
		return errors.New("not a member")
	}
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	ranges, err := m.router.Ranges(ctx, catalogue.RangesSpan(), 0)
	if err != nil {
		return err
	}
	id := n.self.Identity()
	for _, d := range ranges {
		own, ok := d.ReplicaOn(id.Node)
		if !ok || own.Instance != id.Instance || own.Role != base.RoleVoter || len(d.Replicas) != 3 ||
			m.store.Replica(d.Range) == nil {
			return fmt.Errorf("range %d has replicas %+v, and node %d is instance %d",
				d.Range, d.Replicas, id.Node, id.Instance)
		}
	}
	return nil
}

// localValue reads a key from a node's own replica.
func localValue(t *testing.T, n *Node, key string) string {
	t.Helper()
	kv, err := connect(t, n).KV.Get(poll.Context(t, 20*time.Second), []byte(key), client.Local())
	if err != nil {
		t.Fatal(err)
	}
	if kv == nil {
		return ""
	}
	return string(kv.Value)
}

func aside(t *testing.T, dir string) []string {
	t.Helper()
	list, err := filepath.Glob(filepath.Join(dir, "*.damaged-*"))
	if err != nil {
		t.Fatal(err)
	}
	return list
}

// A node with a corrupt store starts, quarantines what it cannot use, and gets the data from other
// nodes. It keeps its node ID.
func TestCorruptNodeGetsNewReplicas(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	options, nodes := three(t)
	c := connect(t, nodes...)

	if _, err := c.Events.CreateTopic(poll.Context(t, 20*time.Second), "t",
		client.TopicOptions{IfNotExists: true, Partitions: 4}); err != nil {
		t.Fatal(err)
	}
	nodesEnd := t // whose end stops the nodes
	for round, pattern := range []string{"journal/*.log", "state/MANIFEST-*", "journal/*.log"} {
		t.Run(pattern, func(t *testing.T) {
			for i := range 20 {
				put(t, c, fmt.Sprintf("%d-%d", round, i), strings.Repeat("x", 300))
			}
			n := nodes[round]
			id := n.self.Identity()
			powerCutImage(t, n, options[round].DataDir)()
			put(t, c, fmt.Sprint("without", round), "1")
			damage(t, options[round].DataDir, pattern)
			n = start(nodesEnd, options[round])
			nodes[round] = n
			whole(t, n)
			// Only the loss of its journal makes it another instance.
			rebuilt := strings.HasPrefix(pattern, "journal")
			if got := n.self.Identity(); got.Node != id.Node || got.Bootstrap.Cluster != id.Bootstrap.Cluster ||
				got.Instance != id.Instance != rebuilt {
				t.Errorf("it is %+v, and was %+v", got, id)
			}
			kept := map[bool]int{true: 2}[rebuilt]
			poll.True(t, "it has the data, and keeps only the stores of a rebuild", func() bool {
				return len(aside(t, options[round].DataDir)) == kept &&
					localValue(t, n, fmt.Sprint("without", round)) == "1"
			})
			if held := len(memberOf(n).store.Replicas()); held < 3 {
				t.Errorf("it holds %d replicas", held)
			}
			// It counts: with another away, writes go on.
			other := (round + 1) % 3
			stop(nodes[other])
			put(t, c, fmt.Sprint("majority", round), "1")
			nodes[other] = start(nodesEnd, options[other])
			// A restart finds its stores whole.
			stop(n)
			nodes[round] = start(nodesEnd, options[round])
			if len(aside(t, options[round].DataDir)) != kept {
				t.Error("its stores are set aside again")
			}
			wantValue(t, connect(t, nodes[round]), fmt.Sprint("majority", round), "1")
		})
	}
}

// Until a node has its new replicas, the cluster status reports the missing ones, and the node
// forwards requests to other nodes. If two of three nodes lose their stores, the ranges are lost,
// which the status also reports.
func TestStatusReportsLostReplicas(t *testing.T) {
	t.Parallel()
	options, nodes := three(t)
	put(t, connect(t, nodes...), "a", "1")
	lose := func(i int) {
		stop(nodes[i])
		if err := os.WriteFile(filepath.Join(options[i].DataDir, "DAMAGED"), []byte("force"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	says := func(n *Node, want string) {
		poll.Until(t, 20*time.Second, want, func(ctx context.Context) error {
			st, err := connect(t, n).Cluster.Status(ctx)
			if text := strings.Join(st.GetProblems(), "\n"); err != nil || !strings.Contains(text, want) {
				return fmt.Errorf("status: %s, %v", text, err)
			}
			return nil
		})
	}
	lose(2)
	lose(1)
	nodes[1], nodes[2] = start(t, options[1]), start(t, options[2])
	says(nodes[0], "range 1 is permanently lost")
	says(nodes[2], "nodes 2 and 3 have lost")
	for _, n := range nodes[1:] {
		if held := memberOf(n).store.Replicas(); len(held) > 0 {
			t.Errorf("a node that forgot everything takes part in %d ranges", len(held))
		}
	}
}

// Corruption that is found at run time stops the node, and its next start repairs it.
func TestCorruptionAtRunTimeIsRepairedOnRestart(t *testing.T) {
	t.Parallel()
	options, nodes := three(t)
	c := connect(t, nodes...)
	put(t, c, "a", "1")
	nodes[1].stores.onCorruption("state", fault.New(fault.Corrupt, "file 000007.sst is damaged"))
	err := <-nodes[1].Failed()
	if f := wantFault(t, err, fault.Corrupt); !strings.Contains(f.Error(),
		"the state store is corrupt: file 000007.sst is damaged") {
		t.Errorf("it stops because of %v", err)
	}
	stop(nodes[1])
	put(t, c, "a", "2")
	n := start(t, options[1])
	poll.True(t, "it catches up", func() bool { return localValue(t, n, "a") == "2" })
	if list := aside(t, options[1].DataDir); len(list) > 0 {
		t.Errorf("its files are intact, but it has set aside %v", list)
	}
}

func TestNodeKeepsRunningAfterARepairWhileItLoadsItsReplicas(t *testing.T) {
	t.Parallel()
	options, nodes := three(t)
	put(t, connect(t, nodes...), "a", "1")
	whole(t, nodes[2])
	stop(nodes[2])
	// The first block of a file has the states of the replicas, which the node reads after it has
	// opened the store.
	files, _ := filepath.Glob(filepath.Join(options[2].DataDir, "state", "*.sst"))
	for _, name := range files {
		b, err := os.ReadFile(name)
		if err == nil {
			b[20] ^= 1
			err = os.WriteFile(name, b, 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	log := &said{}
	options[2].Logger = slog.New(slog.NewTextHandler(log, nil))
	n := start(t, options[2])
	if err := n.failure.get(); err != nil || !strings.Contains(log.String(), "the damaged replicas will get") {
		t.Fatalf("the start has ended with %v:\n%s", err, log)
	}
	whole(t, n)
	if got := localValue(t, n, "a"); got != "1" {
		t.Errorf("a is %q", got)
	}
}

// A node with a corrupt journal must not rebuild while another replica of its ranges is corrupt
// too, although that node does not know it yet.
func TestRebuildFindsTheSecondBitFirst(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	options, nodes := three(t)
	c := connect(t, nodes...)
	put(t, c, "a", "1")
	for _, n := range nodes {
		poll.True(t, "the first scrub", func() bool {
			return memberOf(n).scrubber.LastScrub() != 0 && localValue(t, n, "a") == "1"
		})
	}
	flush(t, nodes[1])
	damage(t, options[1].DataDir, "state/*.sst")
	stop(nodes[0])
	damage(t, options[0].DataDir, "journal/*.log")
	started := make(chan error)
	go func() {
		var err error
		nodes[0], err = Start(options[0])
		started <- err
	}()
	wantFault(t, <-nodes[1].Failed(), fault.Corrupt)
	if list := aside(t, options[0].DataDir); len(list) > 0 {
		t.Errorf("set aside: %v", list)
	}
	stop(nodes[1])
	start(t, options[1])
	if err := <-started; err != nil {
		t.Fatal(err)
	}
	defer stop(nodes[0])
	whole(t, nodes[0])
	wantValue(t, connect(t, nodes[0]), "a", "1")
}

// A log that has lost its last entries looks intact. The leader, which relies on those entries,
// reveals the loss, and the node is repaired.
func TestLostEndOfALogIsRepaired(t *testing.T) {
	t.Parallel()
	// A new leader would not know what the node has acknowledged, so a busy machine must not cause
	// an election.
	options, nodes := three(t, func(o *Options) { o.Tick = 200 * time.Millisecond })
	c := connect(t, nodes...)
	put(t, c, "a", "1")
	follower := -1
	poll.Until(t, 20*time.Second, "a node leads nothing", func(context.Context) error {
		follower = slices.IndexFunc(nodes, func(n *Node) bool {
			m := memberOf(n) // nil: not part of the cluster yet
			return m != nil && !slices.ContainsFunc(m.store.Replicas(), func(v *replica.Visible) bool {
				return v.IsLeader || v.Leader == 0
			})
		})
		if follower < 0 {
			return errors.New("not yet")
		}
		return nil
	})
	dir := options[follower].DataDir
	crash := powerCutImage(t, nodes[follower], dir) // the disk acknowledges the next writes and drops them
	for i := range 20 {
		put(t, c, fmt.Sprint(i), strings.Repeat("x", 300))
	}
	poll.Until(t, 20*time.Second, "it holds them", func(context.Context) error {
		if v := localValue(t, nodes[follower], "19"); v == "" {
			return errors.New("not yet")
		}
		return nil
	})
	crash()
	var err error
	n := start(t, options[follower])
	select {
	case err = <-n.Failed():
	case <-poll.Context(t, 20*time.Second).Done():
		t.Fatal("the node goes on")
	}
	if f := wantFault(t, err, fault.Corrupt); !strings.Contains(f.Error(), "entries have been lost") ||
		!strings.Contains(f.Error(), filepath.Join(dir, "journal")) {
		t.Errorf("it stops because of %v", err)
	}
	stop(n)
	n = start(t, options[follower])
	whole(t, n)
	if len(aside(t, dir)) != 2 {
		t.Error("its stores are not set aside")
	}
	if v := localValue(t, n, "19"); v == "" {
		t.Error("it does not hold what was written")
	}
}

// Whether a node can be repaired depends on the number of nodes, and on whether it began as a
// single-node cluster, whose ranges may still have only one replica.
func TestRepairable(t *testing.T) {
	nodes := func(n int) (list []base.NodeDescriptor) {
		for i := range n {
			list = append(list, base.NodeDescriptor{Node: base.NodeID(i + 1), Peer: fmt.Sprint("peer", i+1)})
		}
		return list
	}
	for _, tt := range []struct {
		founders, known int
		node            base.NodeID
		why             string
	}{
		{1, 1, 1, "a cluster of 1 nodes"},
		{2, 2, 2, "a cluster of 2 nodes"},
		{3, 0, 1, ""},
		{3, 3, 3, ""},
		{5, 5, 5, ""},
		{1, 3, 1, "only replica of the system range"},
		{2, 4, 2, ""}, // of topics made since
	} {
		d, err := datadir.Open(t.TempDir())
		if err != nil {
			t.Fatal(err)
		}
		defer d.Close()
		b := catalogue.Bootstrap{Cluster: base.ClusterID{1}, Nodes: nodes(tt.founders)}
		id := &bootstrap.Identity{Node: tt.node, Bootstrap: b, Known: nodes(tt.known), System: b.System()}
		if err := d.SaveIdentity(id.Encode()); err != nil {
			t.Fatal(err)
		}
		err = (&stores{dir: d}).repairable(fault.New(fault.Corrupt, "file 7 is damaged"))
		switch {
		case tt.why == "" && err != nil:
			t.Errorf("node %d of %d, %d now: %v", tt.node, tt.founders, tt.known, err)
		case tt.why != "":
			if f := wantFault(t, err, fault.Corrupt); !strings.Contains(f.Error(), tt.why) ||
				!strings.Contains(f.Error(), "file 7") {
				t.Errorf("node %d of %d, %d now: %v", tt.node, tt.founders, tt.known, err)
			}
		}
	}
	d, err := datadir.Open(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	defer d.Close()
	if err := (&stores{dir: d}).repairable(fault.New(fault.Corrupt, "file 7 is damaged")); fault.KindOf(
		err) != fault.Corrupt {
		t.Errorf("a node that nobody knows: %v", err)
	}
}

// A corrupt node that has no other node to recover from does not start, and leaves its files
// unchanged.
func TestLoneNodeIsNotRepaired(t *testing.T) {
	t.Parallel()
	o := testOptions(t.TempDir())
	n := start(t, o)
	c := connect(t, n)
	for i := range 20 {
		put(t, c, fmt.Sprint(i), strings.Repeat("x", 300))
	}
	powerCutImage(t, n, o.DataDir)()
	damage(t, o.DataDir, "journal/*.log")
	n, err := Start(o)
	if err == nil {
		stop(n)
	}
	f := wantFault(t, err, fault.Corrupt)
	if !strings.Contains(f.Error(), "a cluster of 1 nodes keeps only one replica") ||
		!strings.Contains(f.Error(), "log") ||
		!strings.Contains(f.Remedy, "from a copy") {
		t.Errorf("error %v; %s", f, f.Remedy)
	}
	if list := aside(t, o.DataDir); len(list) > 0 {
		t.Errorf("set aside: %v", list)
	}
}

// A state store that has lost a file, or the end of its manifest, is repaired. Until then, none of
// its other files is deleted, because they may hold the only copy of a range.
func TestLostFilesOfTheStateStore(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	for _, pattern := range []string{"*.sst", "marker.manifest.*", "MANIFEST-*"} {
		t.Run(pattern, func(t *testing.T) {
			options, nodes := three(t)
			c, state := connect(t, nodes...), filepath.Join(options[0].DataDir, "state")
			for i := range 3 {
				put(t, c, "a", fmt.Sprint(i))
				poll.True(t, "it has the value", func() bool { return localValue(t, nodes[0], "a") == fmt.Sprint(i) })
				flush(t, nodes[0])
			}
			stop(nodes[0])
			list, _ := filepath.Glob(filepath.Join(state, pattern))
			info, err := os.Stat(slices.Max(list))
			if err == nil && pattern == "MANIFEST-*" {
				err = os.Truncate(slices.Max(list), info.Size()/2)
			} else if err == nil {
				err = os.Remove(slices.Max(list))
			}
			if err != nil {
				t.Fatal(err)
			}
			tables, _ := filepath.Glob(filepath.Join(state, "*.sst"))
			s := &stores{
				memory: divideBudget(256 << 20), logger: slog.New(slog.DiscardHandler), listener: observe.Join(),
				fail: func(err error) { t.Error(err) },
			}
			if err := s.lock(options[0].DataDir); err != nil {
				t.Fatal(err)
			}
			if err := errors.Join(s.load(), s.close()); err != nil {
				t.Fatal(err)
			}
			for _, path := range tables {
				listed, _ := filepath.Glob(filepath.Join(state+"*", filepath.Base(path)))
				unlisted, _ := filepath.Glob(filepath.Join(state+"*", "unlisted", filepath.Base(path)))
				if len(listed)+len(unlisted) == 0 {
					t.Errorf("%s was deleted", path)
				}
			}
			n := start(t, options[0])
			whole(t, n)
			poll.True(t, "it has the value", func() bool { return localValue(t, n, "a") == "2" })
		})
	}
}
