//go:build e2e

package e2e

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"google.golang.org/grpc/metadata"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/lincheck"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// etcdClient returns a client of the given comma-separated endpoints.
func etcdClient(t *testing.T, endpoints string) *clientv3.Client {
	c, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(endpoints, ","), Logger: zap.NewNop()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return c
}

// retried repeats a call, which may fail while a node is down.
func retried[T any](t *testing.T, what string, call func(context.Context) (T, error)) (result T) {
	t.Helper()
	poll.Until(t, 30*time.Second, what, func(ctx context.Context) (err error) {
		ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
		defer cancel()
		result, err = call(ctx)
		return err
	})
	return result
}

// recordEtcdWatch records a watch of clientv3 until it receives the key "w/~".
func recordEtcdWatch(ctx context.Context, c *clientv3.Client, w *lincheck.Watch) error {
	for r := range c.Watch(ctx, w.Start, clientv3.WithRange(w.End), clientv3.WithRev(w.From), clientv3.WithPrevKV()) {
		if r.Err() != nil {
			return r.Err()
		}
		// After a reconnection, clientv3 resumes behind its last event, and not behind the header.
		var got lincheck.WatchResponse
		for _, e := range r.Events {
			got.UpTo = e.Kv.ModRevision
			got.Changes = append(got.Changes, lincheck.KeyChange{
				Revision: e.Kv.ModRevision, Key: string(e.Kv.Key), Value: string(e.Kv.Value), Deleted: e.Type == mvccpb.DELETE,
				PrevRevision: e.PrevKv.GetModRevision(), PrevValue: string(e.PrevKv.GetValue()),
			})
		}
		w.Responses = append(w.Responses, got)
		// A write whose caller has given up can still follow the last one, in the same response.
		if slices.ContainsFunc(got.Changes, func(c lincheck.KeyChange) bool { return c.Key == "w/~" }) {
			return nil
		}
	}
	return fmt.Errorf("the watch has ended: %w", ctx.Err())
}

// recordWatch is like recordEtcdWatch, for Almanac's client.
func recordWatch(ctx context.Context, c *client.Client, w *lincheck.Watch) error {
	got := lincheck.WatchResponse{Partial: true}
	o := client.WatchOptions{FromRevision: uint64(w.From), Prev: true, Progress: func(revision uint64) {
		got.UpTo = int64(revision)
		w.Responses, got.Changes = append(w.Responses, got), nil
	}}
	for change, err := range c.KV.Watch(ctx, client.Between([]byte(w.Start), []byte(w.End)), o) {
		if err != nil {
			return err
		}
		c := lincheck.KeyChange{
			Revision: int64(change.ModRevision), Key: string(change.Key), Value: string(change.Value), Deleted: change.Deleted,
		}
		if change.Prev != nil {
			c.PrevRevision, c.PrevValue = int64(change.Prev.ModRevision), string(change.Prev.Value)
		}
		if got.Changes = append(got.Changes, c); c.Key == "w/~" {
			o.Progress(change.ModRevision)
			break
		}
	}
	return nil
}

// Each node is paused and then killed in turn, and the keyspace is split meanwhile. A lease that is
// kept alive survives all of that.
func TestWatchesAndLeasesSurviveKillsAndPauses(t *testing.T) {
	t.Parallel()
	c := start(t, 3)
	etcd, own, ctx := etcdClient(t, c.Endpoints()), c.NewClient(client.Options{}), poll.Context(t, 3*time.Minute)
	kept := retried(t, "a lease", func(ctx context.Context) (*clientv3.LeaseGrantResponse, error) { return etcd.Grant(ctx, 20) })
	first := retried(t, "a put", func(ctx context.Context) (*clientv3.PutResponse, error) {
		return etcd.Put(ctx, "z-kept", "", clientv3.WithLease(kept.ID))
	})
	if _, err := etcd.KeepAlive(ctx, kept.ID); err != nil {
		t.Fatal(err)
	}
	var watches [2]lincheck.Watch
	var watchers, writers sync.WaitGroup
	for i := range watches {
		watches[i] = lincheck.Watch{Start: "w/", End: "w0", From: first.Header.Revision, WithPrev: true}
	}
	check := func(err error) {
		if err != nil {
			t.Error(err)
		}
	}
	watchers.Go(func() { check(recordEtcdWatch(ctx, etcd, &watches[0])) })
	watchers.Go(func() { check(recordWatch(ctx, own, &watches[1])) })
	writing, stop := context.WithCancel(ctx)
	defer stop()
	for i := range uint64(3) {
		writers.Go(func() {
			for rng, n := rand.New(rand.NewPCG(i, 0)), 0; writing.Err() == nil; n++ {
				attempt, cancel := context.WithTimeout(writing, time.Second)
				_, _ = etcd.Txn(attempt).Then(clientv3.OpPut(fmt.Sprint("w/", rng.IntN(5)), fmt.Sprint(i, n)),
					clientv3.OpPut(fmt.Sprint("w/", 5+rng.IntN(4)), "v"), clientv3.OpDelete("w/9")).Commit()
				_, _ = etcd.Put(attempt, "w/9", "")
				cancel()
				time.Sleep(20 * time.Millisecond) // limits the load
			}
		})
	}
	progress := func() {
		retried(t, "a put", func(ctx context.Context) (*clientv3.PutResponse, error) { return etcd.Put(ctx, "w/0", "") })
	}
	for i, n := range c.Nodes {
		c.mustRun("cluster", "split", fmt.Sprint("w/", 2+3*i))
		n.Pause()
		time.Sleep(2500 * time.Millisecond) // long enough for elections
		n.Resume()
		progress()
		c.Kill(n, "each node in turn")
		progress()
		c.Restart(n)
		c.Healthy(3)
	}
	stop()
	writers.Wait()
	retried(t, "the last put", func(ctx context.Context) (*clientv3.PutResponse, error) { return etcd.Put(ctx, "w/~", "") })
	watchers.Wait()

	var writes []lincheck.KeyChange
	for name := range strings.SplitSeq("0123456789~", "") {
		for v, err := range own.KV.History(ctx, []byte("w/"+name)) {
			check(err)
			writes = append(writes, lincheck.KeyChange{
				Revision: int64(v.ModRevision), Key: "w/" + name, Value: string(v.Value), Deleted: v.Deleted,
			})
		}
	}
	for i := range watches {
		check(lincheck.NewKeyHistory(writes).CheckWatch(&watches[i]))
	}
	if r, err := etcd.Get(ctx, "z-kept"); err != nil || len(r.Kvs) != 1 || len(writes) < 50 {
		t.Errorf("the key of the lease: %v, %v; there were %d writes", r, err, len(writes))
	}
}

// Both clients log in with a password. Their logins are revoked, and later the cluster has no quorum
// for longer than any request waits.
func TestWatchesOutlastLoginsAndOutages(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 3)
	ctx, admin := poll.Context(t, 3*time.Minute), etcdClient(t, c.Endpoints())
	retried(t, "a user", func(ctx context.Context) (any, error) { return admin.UserAdd(ctx, "root", "long enough") })
	retried(t, "a role", func(ctx context.Context) (any, error) { return admin.UserGrantRole(ctx, "root", "root") })
	retried(t, "access control", func(ctx context.Context) (any, error) { return admin.AuthEnable(ctx) })
	etcd := retried(t, "a login", func(context.Context) (*clientv3.Client, error) {
		return clientv3.New(clientv3.Config{
			Endpoints: []string{c.Nodes[0].Address}, Username: "root", Password: "long enough", Logger: zap.NewNop(),
		})
	})
	defer etcd.Close()
	own := c.NewClient(client.Options{User: "root", Password: "long enough"})
	put := func(key string) *clientv3.PutResponse {
		return retried(t, "a put", func(ctx context.Context) (*clientv3.PutResponse, error) { return etcd.Put(ctx, key, "") })
	}
	from := put("w/0").Header.Revision
	// A login that is revoked before its stream opens is rejected like any invalid token. This call
	// returns once the stream, which the next watch shares, is open.
	etcd.Watch(ctx, "unwritten")
	ended := make(chan error, 2)
	go func() { ended <- recordEtcdWatch(ctx, etcd, &lincheck.Watch{Start: "w/", End: "w0", From: from}) }()
	go func() { ended <- recordWatch(ctx, own, &lincheck.Watch{Start: "w/", End: "w0", From: from}) }()
	retried(t, "revoking the logins", func(ctx context.Context) (any, error) {
		return own.Access.AlterUser(ctx, &almanacv1.AlterUserRequest{Name: "root", Revoke: true})
	})
	put("w/1") // a stream checks its credentials before it sends a change
	for _, n := range c.Nodes {
		c.Kill(n, "an outage")
	}
	c.Restart(c.Nodes[0])
	time.Sleep(15 * time.Second)
	c.Restart(c.Nodes[1])
	put("w/~")
	for range 2 {
		if err := <-ended; err != nil {
			t.Error(err)
		}
	}
}

// A lock holder stops renewing its lease, as if its process were frozen.
func TestFrozenLockHolderIsFencedByItsCreateRevision(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	c.mustRun("cluster", "split", "k")
	etcd, ctx := etcdClient(t, c.Endpoints()), poll.Context(t, time.Minute)
	lock := func(ttl int) (*concurrency.Session, *concurrency.Mutex) {
		session := retried(t, "a session", func(context.Context) (*concurrency.Session, error) {
			return concurrency.NewSession(etcd, concurrency.WithTTL(ttl))
		})
		m := concurrency.NewMutex(session, "lock")
		if err := m.Lock(ctx); err != nil {
			t.Fatal(err)
		}
		return session, m
	}
	session, frozen := lock(5)
	session.Orphan()
	_, successor := lock(60)
	for m, want := range map[*concurrency.Mutex]bool{frozen: false, successor: true} {
		if r, err := etcd.Txn(ctx).If(m.IsOwner()).Then(clientv3.OpPut("data", m.Key())).Commit(); err != nil ||
			r.Succeeded != want {
			t.Errorf("the write of %s: %v, %v", m.Key(), r, err)
		}
	}
	if a := run(t, time.Minute, "", peerProgram(t, "etcdctl"), "--endpoints", c.Endpoints(), "lock", "other", "echo",
		"locked"); a.code != 0 || a.out != "locked\n" {
		t.Errorf("etcdctl lock: %+v", a)
	}
}

func TestEtcdctlElectsAnotherCandidateAfterTheLeaderResigns(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	program, c := peerProgram(t, "etcdctl"), start(t, 1)
	elect := func(args ...string) (*exec.Cmd, *bufio.Scanner) {
		cmd := exec.CommandContext(poll.Context(t, time.Minute), program,
			append([]string{"--endpoints", c.Endpoints(), "elect"}, args...)...)
		out, err := cmd.StdoutPipe()
		if err = errors.Join(err, cmd.Start()); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			_ = cmd.Process.Kill()
			_ = cmd.Wait()
		})
		return cmd, bufio.NewScanner(out)
	}
	wantLeader := func(out *bufio.Scanner, proposal string) {
		t.Helper()
		out.Scan() // the key comes first
		if !out.Scan() || out.Text() != proposal {
			t.Fatalf("got the leader %q, want %q", out.Text(), proposal)
		}
	}
	first, out := elect("e", "first")
	wantLeader(out, "first")
	_, observed := elect("--listen", "e")
	wantLeader(observed, "first")
	_, out = elect("e", "second")
	if err := first.Process.Signal(os.Interrupt); err != nil {
		t.Fatal(err)
	}
	wantLeader(out, "second")
	wantLeader(observed, "second")
}

func TestBackupRestoresLeases(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c, dir := start(t, 1), t.TempDir()
	c.mustRun("cluster", "split", "k")
	etcd, ctx := etcdClient(t, c.Endpoints()), poll.Context(t, time.Minute)
	granted := retried(t, "a lease", func(ctx context.Context) (*clientv3.LeaseGrantResponse, error) {
		return etcd.Grant(ctx, 600)
	})
	var last int64
	for i, key := range []string{"a", "b", "z", "b"} {
		id := granted.ID
		if i == 3 {
			id = clientv3.NoLease
		}
		r, err := etcd.Put(ctx, key, "", clientv3.WithLease(id))
		if err != nil {
			t.Fatal(err)
		}
		last = r.Header.Revision
	}
	c.mustRun("backup", "create", dir)
	c.mustRun("restore", dir, "--keyspace", "default=copy")
	inCopy := metadata.AppendToOutgoingContext(ctx, "almanac-keyspace", "copy")
	if r, err := etcd.TimeToLive(inCopy, granted.ID, clientv3.WithAttachedKeys()); err != nil || r.TTL < 500 ||
		fmt.Sprintf("%s", r.Keys) != "[a z]" {
		t.Errorf("the restored lease: %+v, %v", r, err)
	}
	if _, err := etcd.Revoke(inCopy, granted.ID); err != nil {
		t.Fatal(err)
	}
	a := c.cli("restore", dir, "--keyspace", "default=earlier", "--at", fmt.Sprint(last))
	if !strings.Contains(a.err, "had a lease at that time: 2\n") {
		t.Errorf("a restore to an earlier time: %+v", a)
	}
	for keyspace, want := range map[string]string{"default": "a\nb\nz\n", "copy": "b\n", "earlier": "b\n"} {
		if got := c.mustRun("kv", "scan", "--keys-only", "--keyspace", keyspace); got != want {
			t.Errorf("%s has the keys %q, want %q", keyspace, got, want)
		}
	}
}

// A restore replaces keys without changes that a watch could report.
func TestRestoreEndsRunningWatches(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c, dir := start(t, 1), t.TempDir()
	c.mustRun("kv", "put", "a", "1")
	c.mustRun("backup", "create", dir)
	c.mustRun("kv", "del", "a")
	events := etcdClient(t, c.Endpoints()).Watch(poll.Context(t, time.Minute), "a")
	c.mustRun("restore", dir, "--keyspace", "default", "-y")
	if r := <-events; r.CompactRevision == 0 {
		t.Errorf("got %+v", r)
	}
}

func TestWatchCommandPrintsChanges(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	c.mustRun("kv", "put", "users/ada", "one\ttwo")
	c.mustRun("kv", "put", "other", "1")
	c.mustRun("kv", "del", "users/ada")
	var got []string
	for line := range strings.Lines(c.mustRun("kv", "watch", "users/", "--prefix", "--from", "1", "--prev", "--count", "2")) {
		_, rest, _ := strings.Cut(line, "\t")
		got = append(got, rest)
	}
	if want := "put\tusers/ada\t\"one\\ttwo\"\t\ndelete\tusers/ada\t\t\"one\\ttwo\"\n"; strings.Join(got, "") != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
