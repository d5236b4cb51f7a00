//go:build e2e

package badinput

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// smallDisk mounts a file system of this size. grow makes it larger.
func smallDisk(t *testing.T, mib int) (dir string, grow func(mib int)) {
	t.Helper()
	dir = t.TempDir()
	tier.NeedRoot(t, "mount a file system", syscall.Mount("tmpfs", dir, "tmpfs", 0, fmt.Sprintf("size=%dm", mib)))
	t.Cleanup(func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) })
	return dir, func(mib int) {
		if err := syscall.Mount("tmpfs", dir, "tmpfs", syscall.MS_REMOUNT, fmt.Sprintf("size=%dm", mib)); err != nil {
			t.Fatal(err)
		}
	}
}

func TestUnwritableDataDirectory(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	t.Parallel()
	disk, _ := smallDisk(t, 1)
	if err := os.Mkdir(disk+"/data", 0o700); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Mount("tmpfs", disk, "tmpfs", syscall.MS_REMOUNT|syscall.MS_RDONLY, ""); err != nil {
		t.Fatalf("cannot make a file system read-only: %v", err)
	}
	for _, dir := range []string{disk + "/data", disk + "/new", "/proc/new/data"} {
		shell{}.refused(t, exitError, "internal", "that this user has", "", "start", "--data-dir", dir,
			"--listen", "127.0.0.1:0", "--peer", "127.0.0.1:0", "--http", "127.0.0.1:0", "--memory", "128MiB")
	}
}

// ballast fills a disk until only this many MiB are free. Unless that is 0, it also takes the space
// of the node's own ballast file, which counts as free. release frees the space.
func ballast(t *testing.T, disk string, left uint64) (release func()) {
	t.Helper()
	f, err := os.Create(disk + "/ballast")
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	own := disk + "/data/BALLAST"
	for size := int64(0); ; { // the node writes too, so what was free a moment ago may no longer be
		if left > 0 {
			_ = os.Remove(own) // the node may not have created it yet
		}
		var fs syscall.Statfs_t
		if err := syscall.Statfs(disk, &fs); err != nil {
			t.Fatal(err)
		}
		free := int64(fs.Bavail*uint64(fs.Bsize)) - int64(left<<20)
		if _, err := os.Stat(own); free <= 0 && (left == 0 || err != nil) {
			break
		}
		if err := syscall.Fallocate(int(f.Fd()), 0, size, max(free, 1)); err == nil {
			size += max(free, 1)
		} else if !errors.Is(err, syscall.ENOSPC) {
			t.Fatal(err)
		}
	}
	return func() {
		if err := os.Remove(disk + "/ballast"); err != nil {
			t.Fatal(err)
		}
	}
}

// onDisks prepares a cluster whose nodes have a disk of 128 MiB each. A quarter of it is the
// reserve.
func onDisks(t *testing.T, nodes int) (c *localcluster.Cluster, disks []string, grow []func(mib int)) {
	t.Helper()
	// the file of a log is created with the size of a memtable, which is 16 MiB here
	c = processesWithin(t, "256MiB", nodes)
	for _, n := range c.Nodes {
		disk, larger := smallDisk(t, 128)
		n.Dir = disk + "/data"
		disks, grow = append(disks, disk), append(grow, larger)
	}
	t.Cleanup(c.KillAll) // must run before the disks are unmounted
	return c, disks, grow
}

// refusedForSpace checks that a write fails with an error that says what is wrong and what
// helps.
func refusedForSpace(t *testing.T, what string, err error) {
	t.Helper()
	var e *client.Error
	if !errors.As(err, &e) || e.Reason != client.ReasonDiskFull || !strings.Contains(e.Remedy, "free up space") {
		t.Errorf("%s: %v", what, err)
	}
}

// A node that has only its disk reserve left rejects new data, and reports that in its status,
// metrics and errors. It serves all other requests, and accepts data again when space is available.
func TestLowDiskSpaceRejectsNewData(t *testing.T) {
	tier.NeedProcesses(t)
	t.Parallel()
	c, disks, _ := onDisks(t, 1)
	if err := c.StartAll(); err != nil {
		t.Fatal(err)
	}
	n, s := c.Nodes[0], shell{c.Endpoints()}
	s.ok(t, "kv", "put", "witness", "unharmed")
	s.ok(t, "kv", "put", "needless", "1")
	s.ok(t, "topic", "create", "t")
	cl := connect(t, client.Options{RetryFor: time.Second}, n.Address)
	etcd := etcdClient(t, n.Address)
	lease, err := etcd.Grant(poll.Context(t, 10*time.Second), 600)
	if err != nil {
		t.Fatal(err)
	}
	release := ballast(t, disks[0], 25)
	poll.True(t, "writes are refused", func() bool {
		_, err := cl.KV.Put(t.Context(), []byte("k"), []byte("1"))
		return client.ReasonOf(err) == client.ReasonDiskFull
	})
	_, err = cl.KV.Put(t.Context(), []byte("k"), []byte("1"))
	refusedForSpace(t, "put", err)
	if _, err := etcd.KeepAliveOnce(poll.Context(t, 10*time.Second), lease.ID); err != nil {
		t.Errorf("the renewal of a lease: %v", err)
	}
	s.refused(t, exitError, "disk_full", "free up space", "", "kv", "put", "k", "1")
	s.refused(t, exitError, "disk_full", "free up space", "", "event", "publish", "t", "x")
	s.ok(t, "kv", "del", "needless")
	unharmed(t, n, s)
	poll.True(t, "cluster status says so", func() bool {
		return strings.Contains(s.ok(t, "cluster", "status"), "low on disk space")
	})
	for path, says := range map[string]string{"/healthz": "in reserve", "/metrics": "almanac_node_disk_scarce 1"} {
		resp, err := http.Get("http://" + n.HTTP + path)
		if err != nil {
			t.Fatal(err)
		}
		body, _ := io.ReadAll(resp.Body)
		resp.Body.Close()
		if resp.StatusCode != http.StatusOK || !strings.Contains(string(body), says) {
			t.Errorf("%s: %d, without %q", path, resp.StatusCode, says)
		}
	}
	if alarms, err := etcd.AlarmList(t.Context()); err != nil || len(alarms.Alarms) != 1 {
		t.Errorf("etcd's alarms: %v, %v", alarms, err)
	}
	pid := n.PID()
	release()
	poll.True(t, "writes go on", func() bool {
		_, err := cl.KV.Put(t.Context(), []byte("k"), []byte("2"))
		return err == nil
	})
	s.ok(t, "event", "publish", "t", "x")
	if n.PID() != pid {
		t.Error("the node was restarted")
	}
}

// A node that fills its own disk stops accepting data before the disk is full, and keeps running.
func TestNodeStopsWritingBeforeDiskIsFull(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	t.Parallel()
	c, _, grow := onDisks(t, 1)
	grow[0](256) // this disk is memory, and a fast node would use up a smaller reserve between two looks at it
	if err := c.StartAll(); err != nil {
		t.Fatal(err)
	}
	n := c.Nodes[0]
	shell{n.Address}.ok(t, "kv", "put", "witness", "unharmed")
	cl := connect(t, client.Options{RetryFor: time.Second}, n.Address)
	value := make([]byte, 256<<10)
	_, _ = rand.Read(value) // cannot be compressed
	acked := 0
	var refusal error
	// on a slow machine, a write may also take too long
	for tries := 0; tries < 1000 && n.Running() && client.ReasonOf(refusal) != client.ReasonDiskFull; tries++ {
		if _, refusal = cl.KV.Put(t.Context(), fmt.Appendf(nil, "key%d", acked), value); refusal == nil {
			acked++
		}
	}
	t.Logf("after %d writes of 256 KiB: %v", acked, refusal)
	refusedForSpace(t, "put", refusal)
	unharmed(t, n, shell{n.Address})
	pid := n.PID()
	grow[0](512)
	poll.True(t, "writes go on", func() bool {
		_, err := cl.KV.Put(t.Context(), []byte("after"), []byte("1"))
		return err == nil
	})
	for i := range acked {
		kv, err := cl.KV.Get(t.Context(), fmt.Appendf(nil, "key%d", i))
		if err != nil || kv == nil || string(kv.Value) != string(value) {
			t.Fatalf("key%d of %d is lost: %v", i, acked, err)
		}
	}
	if n.PID() != pid {
		t.Error("the node was restarted")
	}
}

// If other programs use up the reserve too, a node that cannot write its log stops with the
// reason. After a restart with enough space it has all acknowledged writes.
func TestDiskFull(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	t.Parallel()
	c, disks, _ := onDisks(t, 1)
	if err := c.StartAll(); err != nil {
		t.Fatal(err)
	}
	n := c.Nodes[0]
	s := shell{n.Address}
	s.ok(t, "kv", "put", "witness", "unharmed")
	release := ballast(t, disks[0], 0)
	cl := connect(t, client.Options{RetryFor: -1}, n.Address)
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
	defer cancel()
	if kv, err := cl.KV.Get(ctx, []byte("witness")); err == nil && (kv == nil || string(kv.Value) != "unharmed") {
		t.Error("a wrong value was read")
	}
	for i := 0; n.Running() && ctx.Err() == nil; i++ { // deletes are logged too, so the log finally finds no space
		_, _ = cl.KV.Delete(ctx, client.Key(fmt.Appendf(nil, "%d%s", i, strings.Repeat("x", 4000))))
	}
	if n.Running() {
		t.Log("the node goes on")
		n.Kill()
	} else if log := n.LogTail(1 << 20); !strings.Contains(log, "no space left on device") ||
		!strings.Contains(log, n.Dir) {
		t.Errorf("the log does not say that the disk is full, and which: %s", n.LogTail(4096))
	}
	wantNoTrace(t, n.LogTail(1<<20))
	if !n.Running() {
		ballast(t, disks[0], 0) // the node's exit may have freed files that it had deleted
		s.refused(t, exitError, "disk_full", disks[0], "", "start", "--data-dir", disks[0]+"/new",
			"--listen", "127.0.0.1:0", "--peer", "127.0.0.1:0", "--http", "127.0.0.1:0", "--memory", "128MiB")
	}
	// The start may remove files that are not needed, and this may be enough to serve again.
	if err := n.Start(); err != nil {
		t.Fatal(err)
	}
	began := time.Now()
	poll.True(t, "the start ends well or badly", func() bool {
		return !n.Running() || time.Since(began) > 2*time.Second
	})
	if kv, err := cl.KV.Get(t.Context(), []byte("witness")); err == nil &&
		(kv == nil || string(kv.Value) != "unharmed") {
		t.Error("a wrong value was read")
	}
	if log := n.LogTail(2000); !n.Running() && !strings.Contains(log, "disk_full") &&
		!strings.Contains(log, "disk is full") {
		t.Errorf("a start on a full disk: %s", log)
	}
	wantNoTrace(t, n.LogTail(1<<20))
	release()
	if err := n.Start(); err != nil {
		t.Fatal(err)
	}
	poll.True(t, "it serves", n.AcceptsConnections)
	if !n.Running() {
		t.Fatalf("with space again: %s", n.LogTail(2000))
	}
	unharmed(t, n, s)
	s.ok(t, "kv", "put", "after", "1")
}

// One of three disks is full: leaderships move to the other nodes, and the cluster continues.
func TestOneFullDiskOfThree(t *testing.T) {
	tier.NeedProcesses(t)
	tier.Long(t)
	t.Parallel()
	c, disks, _ := onDisks(t, 3)
	if err := c.StartAll(); err != nil {
		t.Fatal(err)
	}
	s := shell{c.Endpoints()}
	for _, n := range c.Nodes {
		awaitLog(t, n, "almanac init")
	}
	s.ok(t, "init")
	s.ok(t, "kv", "put", "witness", "unharmed")
	cl := connect(t, client.Options{}, strings.Split(c.Endpoints(), ",")...)
	leader := -1
	poll.True(t, "the leader is known", func() bool {
		leader = leaderOf(t, c, cl, base.DefaultRange)
		return leader >= 0
	})
	release := ballast(t, disks[leader], 10) // less than half of the reserve
	began := time.Now()
	poll.True(t, "another node leads", func() bool {
		now := leaderOf(t, c, cl, base.DefaultRange)
		return now >= 0 && now != leader
	})
	poll.True(t, "writes go on", func() bool {
		_, err := cl.KV.Put(t.Context(), []byte("meanwhile"), []byte("1"))
		return err == nil
	})
	t.Logf("writes went on after %v", time.Since(began).Round(time.Millisecond))
	for i := range 200 {
		if _, err := cl.KV.Put(t.Context(), fmt.Appendf(nil, "key%d", i), make([]byte, 8<<10)); err != nil {
			t.Fatal(err)
		}
	}
	full := shell{c.Nodes[leader].Address}
	if out := full.ok(t, "kv", "get", "meanwhile"); !strings.Contains(out, "1") {
		t.Errorf("through the full node: %s", out)
	}
	poll.True(t, "cluster status says so", func() bool {
		return strings.Contains(s.ok(t, "cluster", "status"), "low on disk space")
	})
	for i, n := range c.Nodes {
		if !n.Running() {
			t.Errorf("node %d is gone: %s", i+1, n.LogTail(4096))
		}
	}
	release()
	poll.True(t, "the node is well again", func() bool {
		return !strings.Contains(s.ok(t, "cluster", "status"), "low on disk space")
	})
	// The node has the data that was written meanwhile, so another node may fail.
	c.Nodes[(leader+1)%3].Kill()
	full.ok(t, "kv", "put", "after", "1")
	if kv, err := cl.KV.Get(t.Context(), []byte("key199")); err != nil || kv == nil {
		t.Errorf("key199: %v, %v", kv, err)
	}
}

// leaderOf returns the index of the node that leads a range, or -1.
func leaderOf(t *testing.T, c *localcluster.Cluster, cl *client.Client, r base.RangeID) int {
	t.Helper()
	nodes, err := cl.Cluster.Nodes(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	ranges, err := cl.Cluster.Ranges(t.Context(), "", "")
	if err != nil {
		t.Fatal(err)
	}
	for _, info := range ranges {
		for _, n := range nodes {
			if info.GetRangeId() == uint64(r) && n.GetNodeId() == info.GetLeader() {
				return slices.IndexFunc(c.Nodes, func(p *localcluster.Node) bool { return p.Address == n.GetAddress() })
			}
		}
	}
	return -1
}

// fillKeyspace writes that many bytes of incompressible values.
func fillKeyspace(t *testing.T, kv *client.KV, bytes int) {
	t.Helper()
	value := make([]byte, 256<<10)
	for range bytes / len(value) {
		_, _ = rand.Read(value)
		if _, err := kv.Put(t.Context(), []byte(rand.Text()), value); err != nil {
			t.Fatal(err)
		}
	}
}

func awaitBallast(t *testing.T, n *localcluster.Node) {
	t.Helper()
	poll.True(t, "the ballast file", func() bool {
		info, err := os.Stat(n.Dir + "/BALLAST")
		return err == nil && info.Size() > 0
	})
}

// A node starts on a disk without a free byte, and the deletion of a keyspace frees space.
func TestDeletionRecoversAFullDisk(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	t.Parallel()
	c, disks, grow := onDisks(t, 1)
	grow[0](256)
	if err := c.StartAll(); err != nil {
		t.Fatal(err)
	}
	n, s := c.Nodes[0], shell{c.Endpoints()}
	s.ok(t, "kv", "put", "witness", "unharmed")
	s.ok(t, "keyspace", "create", "unneeded")
	cl := connect(t, client.Options{}, n.Address)
	fillKeyspace(t, cl.WithKeyspace("unneeded"), 50<<20)
	awaitBallast(t, n)
	n.Kill()
	ballast(t, disks[0], 0)
	if err := n.Start(); err != nil {
		t.Fatal(err)
	}
	unharmed(t, n, s)
	s.ok(t, "keyspace", "delete", "unneeded", "--yes")
	poll.True(t, "writes are accepted", func() bool {
		_, err := cl.KV.Put(t.Context(), []byte("after"), []byte("1"))
		return err == nil
	})
}

// Replicas leave a disk that another program fills, and new ranges avoid it.
func TestReplicasLeaveAFullDisk(t *testing.T) {
	tier.NeedProcesses(t)
	tier.Long(t)
	t.Parallel()
	c, disks, grow := onDisks(t, 4)
	for i := range grow {
		grow[i](256 + 64*i)
	}
	if err := c.StartAll(); err != nil {
		t.Fatal(err)
	}
	s := shell{c.Endpoints()}
	for _, n := range c.Nodes {
		awaitLog(t, n, "almanac init")
	}
	s.ok(t, "init")
	cl := connect(t, client.Options{}, strings.Split(c.Endpoints(), ",")...)
	for i := range 4 {
		name := fmt.Sprint("k", i)
		s.ok(t, "keyspace", "create", name)
		fillKeyspace(t, cl.WithKeyspace(name), 2<<20)
	}
	ballast(t, disks[0], 20)
	for _, then := range []string{"before", "after"} {
		poll.Until(t, time.Minute, "only the system range is left", func(ctx context.Context) string {
			nodes, err := cl.Cluster.Nodes(ctx)
			for _, n := range nodes {
				if n.GetAddress() == c.Nodes[0].Address && n.GetDiskUsedPercent() == 100 && n.GetRanges() <= 1 {
					return ""
				}
			}
			return fmt.Sprint(nodes, err)
		})
		s.ok(t, "topic", "create", then)
		if list, err := cl.Cluster.Ranges(t.Context(), "", then); err != nil || len(list) != 3 {
			t.Errorf("a new topic has the ranges %v: %v", list, err)
		}
	}
}

// The leader has room, but its quorum has none. It rejects new data, and a deletion gets past the
// writes that it had already accepted.
func TestTwoFullDisksOfThree(t *testing.T) {
	tier.NeedProcesses(t)
	tier.Long(t)
	t.Parallel()
	c, disks, _ := onDisks(t, 3)
	if err := c.StartAll(); err != nil {
		t.Fatal(err)
	}
	s := shell{c.Endpoints()}
	for _, n := range c.Nodes {
		awaitLog(t, n, "almanac init")
	}
	s.ok(t, "init")
	s.ok(t, "keyspace", "create", "unneeded")
	cl := connect(t, client.Options{}, strings.Split(c.Endpoints(), ",")...)
	ranges, err := cl.Cluster.Ranges(t.Context(), "unneeded", "")
	if err != nil {
		t.Fatal(err)
	}
	leader := -1
	poll.True(t, "the leader is known", func() bool {
		leader = leaderOf(t, c, cl, base.RangeID(ranges[0].GetRangeId()))
		return leader >= 0
	})
	refusal := make(chan error)
	go func() {
		var err error
		for err == nil {
			_, err = cl.WithKeyspace("unneeded").Put(t.Context(), []byte("k"), []byte("1"))
		}
		refusal <- err
	}()
	for i, n := range c.Nodes {
		if awaitBallast(t, n); i != leader {
			n.Pause() // or it might release its ballast while the disk is still being filled
			ballast(t, disks[i], 0)
			n.Resume()
		}
	}
	refusedForSpace(t, "put", <-refusal)
	s.ok(t, "keyspace", "delete", "unneeded", "--yes")
}
