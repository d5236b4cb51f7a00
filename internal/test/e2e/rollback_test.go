//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/bank"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// upgrading is a cluster of the last release under a load that uses every feature of that release.
// A change that adds a record, a command or a message must add its feature here: to startLoad or
// useChangedFeatures if it works before the upgrade is finalized, and otherwise to the commands
// that TestUpgradeCanBeRolledBack expects to fail until then.
type upgrading struct {
	*cluster
	old       string // the binary of the last release
	keys      *keyLoad
	events    *eventLoad
	bank      *bank.Bank
	runs      *runReceiver
	etcd      *clientv3.Client
	lease     clientv3.LeaseID
	leased    int                     // the number of keys that carry the lease
	waiting   []client.Handle[string] // the jobs that the last call of passJobsOn has left
	rounds    int                     // the calls of followsRulesOfItsLevel
	finalized bool
	// check stops the load, and fails if anything that was acknowledged is missing.
	check func()
}

// backUpAtTheNewLevel returns the location of a backup with the topic "t", from a new cluster.
func backUpAtTheNewLevel(t *testing.T) string {
	source, location := start(t, 1), t.TempDir()
	source.mustRun("topic", "create", "t")
	source.mustRun("backup", "create", location, "--no-throttle")
	source.Terminate(source.Nodes[0])
	return location
}

// useReleasedFeatures runs the commands of the last release that its other users here omit.
func (u *upgrading) useReleasedFeatures() {
	for _, command := range []string{
		"group create other --group limited --rate-events 30/m",
		"schedule put other alone --every 1s --no-overlap",
		"event retry other --group snoozed --state dead,backoff",
		"event retry other --group snoozed --state dead --from-step ship",
		"event list other --group snoozed --state succeeded",
		"event publish other sync --id user-17 --unique unfinished",
	} {
		u.mustRun(strings.Fields(command)...)
	}
	u.mustRun("schedule", "put", "other", "month-end", "--cron", "0 9 L-3 * *")
}

// useChangedFeatures makes the calls that write or send something else after the finalization.
func (u *upgrading) useChangedFeatures() {
	for _, command := range []string{
		"user add ann", "user delete ann", "user add ann", "user list", "user delete ann",
		"schedule put other yearly --cron @yearly", "schedule pause other yearly", "schedule delete other yearly",
		"event publish other snoozed",
	} {
		u.mustRun(strings.Fields(command)...)
	}
	for i, n := range u.Nodes {
		conn := u.NewClient(client.Options{Endpoints: []string{n.Address}}).Conn()
		next := u.NewClient(client.Options{Endpoints: []string{u.Nodes[(i+1)%len(u.Nodes)].Address}}).Conn()
		for _, acker := range []grpc.ClientConnInterface{conn, next} {
			retried(u.t, "an ack through CronosDB's API", func(ctx context.Context) (*cronosdb.AckResponse, error) {
				return passCronosEvent(ctx, conn, acker)
			})
		}
		retried(u.t, "the last offset", func(ctx context.Context) (*cronosdb.PartitionInfo, error) {
			return cronosdb.NewPartitionServiceClient(conn).GetPartition(ctx, &cronosdb.GetPartitionRequest{})
		})
	}
}

func startOldCluster(t *testing.T, nodes int) *upgrading { return startRelease(t, nodes, release) }

func startRelease(t *testing.T, nodes int, commit string) *upgrading {
	tier.NeedProcesses(t)
	u := &upgrading{cluster: layOut(t, nodes), old: proctest.BuildRelease(t, commit)}
	for _, n := range u.Nodes {
		runs(n, u.old)
	}
	u.Form()
	return u
}

func (u *upgrading) startLoad() {
	t := u.t
	topic := client.TopicOptions{Partitions: 6, Protocol: *proctest.Protocol}
	if _, err := u.Client.Events.CreateTopic(poll.Context(t, 20*time.Second), eventTopic, topic); err != nil {
		t.Fatal(err)
	}
	u.keys, u.events, u.runs = newKeyLoad(), newEventLoad(u.cluster), newRunReceiver(t)
	u.keys.keys, u.keys.patience = 64, patient
	u.bank = bank.Open(t, u.Client, "orders")
	u.pushEverySecond(u.runs)
	u.mustRun("topic", "create", "other", "--partitions", "1")
	unavailable := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusServiceUnavailable)
	}))
	t.Cleanup(unavailable.Close)
	u.mustRun("group", "create", "other", "--group", "snoozed", "--push", unavailable.URL)
	u.etcd = proctest.NewEtcdClient(t, strings.Split(u.Endpoints(), ",")...)
	u.lease = retried(t, "a lease", func(ctx context.Context) (*clientv3.LeaseGrantResponse, error) {
		return u.etcd.Grant(ctx, 3600)
	}).ID

	memberCtx, leave := context.WithCancel(t.Context())
	ctx, stop := context.WithCancel(t.Context())
	ended := u.events.join(memberCtx, 2)
	var load sync.WaitGroup
	t.Cleanup(load.Wait)
	load.Go(func() { u.events.keepPublishing(ctx, 0) })
	load.Go(func() { u.bank.Run(ctx, u.Client, 1) })
	load.Go(func() { u.keys.work(ctx, proctest.Almanac{KV: u.Client.KV}, 0) })
	load.Go(func() { u.keys.work(ctx, proctest.Etcd{KV: u.etcd}, 1) })
	u.check = func() {
		stop()
		load.Wait()
		u.judge(u.keys, u.events, leave, ended)
		for _, violation := range u.bank.Check(t, u.Client) {
			t.Error(violation)
		}
		u.runs.wantEverySecond(t, "t")
	}
}

// works waits until every kind of load has made progress, and checks that the lease has kept the
// keys of all earlier calls.
func (u *upgrading) works(when string) {
	t := u.t
	t.Helper()
	t.Logf("%s %s", proctest.Clock(), when)
	u.Healthy(len(u.Nodes))
	committed := u.bank.Committed()
	u.useChangedFeatures()
	u.followsRulesOfItsLevel()
	u.passJobsOn(when)
	u.awaitResults(when)
	u.awaitChildren(when)
	u.progress(u.keys, 100)
	u.delivers(u.events, 30)
	u.runs.awaitNewRun(t, "t")
	poll.True(t, "a transaction", func() bool { return u.bank.Committed() > committed })
	retried(t, "a leased key", func(ctx context.Context) (*clientv3.PutResponse, error) {
		return u.etcd.Put(ctx, "leased/"+when, "", clientv3.WithLease(u.lease))
	})
	retried(t, "a renewal", func(ctx context.Context) (*clientv3.LeaseKeepAliveResponse, error) {
		return u.etcd.KeepAliveOnce(ctx, u.lease)
	})
	u.leased++
	got := retried(t, "the leased keys", func(ctx context.Context) (*clientv3.GetResponse, error) {
		return u.etcd.Get(ctx, "leased/", clientv3.WithPrefix())
	})
	if len(got.Kvs) != u.leased {
		t.Errorf("%s, %d of %d leased keys are left", when, len(got.Kvs), u.leased)
	}
}

// passJobsOn finishes the two workflows that its last call has left waiting, and leaves two others.
// Each job is therefore started and finished by different versions of the nodes. One is unique and
// started by a signal, and the other waits in its second run.
func (u *upgrading) passJobsOn(when string) {
	t := u.t
	queue := client.NewQueue("workflows", client.QueueOptions{})
	signalled := client.NewWorkflow[struct{}, string](queue, "signalled", client.TaskOptions{})
	workflow := client.NewWorkflow[string, string](queue, "workflow", client.TaskOptions{})
	start := func(context.Context) (string, error) { return when, nil }
	stop := u.serve(signalled.Handler(func(flow *client.Flow, _ struct{}) (string, error) {
		started, _, err := client.Receive[string](flow, 0, "start")
		if err != nil {
			return "", err
		}
		_, _, err = client.Receive[bool](flow, 0, "finish")
		return "signalled " + started.Value, err
	}), workflow.Handler(func(flow *client.Flow, started string) (string, error) {
		if started == "" {
			started, err := client.RunStep(flow, "start", start)
			if err != nil {
				return "", err
			}
			return workflow.Restart(flow, started)
		}
		_, _, err := client.Receive[bool](flow, 0, "finish")
		return "workflow " + started, err
	}))
	defer stop()
	ctx := poll.Context(t, time.Minute)
	for _, job := range u.waiting {
		if _, err := job.SendSignal(ctx, "finish", true); err != nil {
			t.Fatal(err)
		}
		if started, err := job.Result(ctx); err != nil || started != job.Event().MessageID {
			t.Errorf("%s, the job %s returns %q, %v", when, job, started, err)
		}
	}
	u.waiting = nil
	leaveWaiting := func(job client.Handle[string], err error) {
		if err != nil {
			t.Fatal(err)
		}
		poll.True(t, "the job's step and wait", func() bool {
			record, _ := job.Describe(ctx)
			return record.GetStatus() == almanacv1.JobStatus_JOB_STATUS_SNOOZED
		})
		u.waiting = append(u.waiting, job)
	}
	byID := signalled.Using(client.EnqueueOptions{ID: "signalled " + when})
	leaveWaiting(byID.SignalOrStart(ctx, u.Client, "start", when, struct{}{}))
	leaveWaiting(workflow.Using(client.EnqueueOptions{ID: "workflow " + when}).Enqueue(ctx, u.Client, ""))
}

// awaitResults waits through each node for two jobs that end only later.
func (u *upgrading) awaitResults(when string) {
	task := client.NewTask[int, int](client.NewQueue("results", client.QueueOptions{}), "echo", client.TaskOptions{})
	stop := u.serve(task.Handler(func(_ context.Context, n int) (int, error) { return n, nil }))
	defer stop()
	ctx := poll.Context(u.t, time.Minute)
	var waits sync.WaitGroup
	defer waits.Wait()
	for _, n := range u.Nodes {
		c := u.NewClient(client.Options{Endpoints: []string{n.Address}})
		handles, err := task.Using(client.EnqueueOptions{Delay: 200 * time.Millisecond}).EnqueueAll(ctx, c, []int{0, 1})
		if err != nil {
			u.t.Fatal(err)
		}
		for want, handle := range handles {
			waits.Go(func() {
				if got, err := handle.Result(ctx); err != nil || got != want {
					u.t.Errorf("%s, node %d returns the result %d, %v; want %d", when, n.Index, got, err, want)
				}
			})
		}
	}
}

// awaitChildren runs a parent whose children end while it is suspended. No node may wake it before
// the finalization, because the last release cannot decode that command.
func (u *upgrading) awaitChildren(when string) {
	queue := client.NewQueue("parents", client.QueueOptions{})
	child := client.NewTask[int, int](queue, "child", client.TaskOptions{})
	parent := client.NewWorkflow[int, int](queue, "parent", client.TaskOptions{})
	stop := u.serve(parent.Handler(func(flow *client.Flow, n int) (int, error) {
		delayed := child.Using(client.EnqueueOptions{Delay: 500 * time.Millisecond})
		results, err := delayed.RunChildren(flow, "all", []int{n})
		if err != nil {
			return 0, err
		}
		return results[0].Value, results[0].Err
	}), child.Handler(func(_ context.Context, n int) (int, error) { return n, nil }))
	defer stop()
	ctx := poll.Context(u.t, time.Minute)
	handle, err := parent.Enqueue(ctx, u.Client, 7)
	if err != nil {
		u.t.Fatal(err)
	}
	if got, err := handle.Result(ctx); err != nil || got != 7 {
		u.t.Errorf("%s, the parent returns %d, %v", when, got, err)
	}
}

// serve starts a worker.
func (u *upgrading) serve(handlers ...client.TaskHandler) (stop func()) {
	ctx, cancel := context.WithCancel(u.t.Context())
	done := make(chan error)
	go func() { done <- u.Client.Serve(ctx, client.ServeOptions{}, handlers...) }()
	return func() {
		cancel()
		if err := <-done; err != nil {
			u.t.Errorf("the worker has failed: %v", err)
		}
	}
}

// switchTo restarts nodes with another binary, one after the other.
func (u *upgrading) switchTo(program string, nodes ...*localcluster.Node) {
	u.t.Helper()
	for _, n := range nodes {
		if n.Running() {
			u.Terminate(n)
		}
		runs(n, program)
		u.Restart(n)
		u.AwaitListening(n)
		u.Healthy(len(u.Nodes))
	}
}

// through runs a command at one node.
func (u *upgrading) through(n *localcluster.Node, args ...string) answer {
	u.t.Helper()
	return run(u.t, time.Minute, "", binary, append([]string{"--endpoints", n.Address}, args...)...)
}

// idOf returns the ID of a running node.
func (u *upgrading) idOf(n *localcluster.Node) string {
	u.t.Helper()
	s, err := u.NewClient(client.Options{Endpoints: []string{n.Address}}).Cluster.Status(poll.Context(u.t, time.Minute))
	if err != nil {
		u.t.Fatal(err)
	}
	return strconv.FormatUint(s.GetNode().GetNodeId(), 10)
}

// reports waits until the status at a node contains a text.
func (u *upgrading) reports(n *localcluster.Node, text string) {
	u.t.Helper()
	poll.Until(u.t, 30*time.Second, "the status to contain "+text, func(context.Context) string {
		if a := u.through(n, "cluster", "status", "-o", "json"); !strings.Contains(a.out, text) {
			return a.out + a.err
		}
		return ""
	})
}

func (u *upgrading) wantFailure(a answer, texts ...string) {
	u.t.Helper()
	for _, text := range texts {
		if a.code == 0 || !strings.Contains(a.err, text) {
			u.t.Errorf("want a failure with %q, got %+v", text, a)
		}
	}
}

// TestUpgradeCanBeRolledBack follows docs/operating/upgrades.md in both directions, under load.
func TestUpgradeCanBeRolledBack(t *testing.T) {
	t.Parallel()
	u := startOldCluster(t, 3)
	newer := backUpAtTheNewLevel(t)
	// These commands must fail until the upgrade is finalized, and then succeed.
	gated := [][]string{
		{"restore", newer, "--topic", "t=from-a-new-cluster", "--no-throttle"},
		{"dlq", "redrive", "other", "--group", "snoozed", "--blocking"},
		{"cluster", "set", "cronos-send-batches", "on"},
		{"event", "publish", "other", "late", "--in", "1h", "--header", "almanac-attempts=3"},
		{"schedule", "put", "other", "expiring", "--cron", "@yearly", "--header", "almanac-expires-ms=1000"},
		{"user", "add", "support", "inspect:other"},
	}
	u.wantFailure(run(t, time.Minute, "", u.old, "--endpoints", u.Endpoints(), "restore", newer), "format 6")
	u.startLoad()
	u.useReleasedFeatures()
	first, second, last := u.Nodes[0], u.Nodes[1], u.Nodes[2]
	u.works("before the upgrade")

	u.switchTo(binary, first)
	u.mustRun("cluster", "transfer-leader", "1", u.idOf(last))
	if a := run(t, time.Minute, "", binary, "--endpoints", last.Address+","+first.Address,
		"cluster", "set", "finalize-after", "48h"); a.code != 0 {
		t.Errorf("the delay cannot be changed under an old leader: %+v", a)
	}
	u.wantFailure(u.through(first, "cluster", "finalize", "--yes"),
		"node "+u.idOf(second)+" still runs the old release", "node "+u.idOf(last)+" still runs the old release")
	if a := u.through(last, "cluster", "finalize", "--yes"); !strings.Contains(a.err, "still runs the old release") {
		t.Errorf("an old node seems to have finalized the upgrade: %+v", a)
	}
	u.reports(first, `"upgrade":"pending"`)
	u.works("after the upgrade of one node")
	u.switchTo(u.old, first)
	u.works("after its rollback")

	u.switchTo(binary, u.Nodes...)
	u.reports(first, `"upgrade":"pending"`)
	for _, problem := range retried(t, "the status", u.Client.Cluster.Status).GetProblems() {
		if strings.Contains(problem, "upgrade") || strings.Contains(problem, "finaliz") {
			t.Errorf("a pending upgrade counts as a problem: %s", problem)
		}
	}
	for _, command := range gated {
		u.wantFailure(u.cli(command...), "cluster finalize")
	}
	u.works("after the upgrade of all nodes")
	backup := t.TempDir()
	u.startBackupService(t, backup, "--no-throttle").stop()
	id := u.idOf(second)
	u.Kill(second, "before the rollback")
	u.wantFailure(u.through(first, "cluster", "finalize", "--yes"), "node "+id+" is down", "still possible")
	u.switchTo(u.old, second, first, last)
	u.works("after the rollback of all nodes")
	if retried(t, "the status", u.Client.Cluster.Status).GetLastBackupMs() == 0 {
		t.Error("the last release cannot read the record of the last backup")
	}
	if a := run(t, time.Minute, "", u.old, "--endpoints", u.Endpoints(), "restore", backup, "--no-throttle",
		"--keyspace", "default=restored", "--topic", "t=restored"); a.code != 0 {
		t.Errorf("the last release cannot restore a backup from before the finalization: %+v", a)
	}

	u.switchTo(binary, u.Nodes...)
	if settings := u.mustRun("cluster", "settings"); !strings.Contains(settings, "48h") {
		t.Errorf("the rollback has lost the delay:\n%s", settings)
	}
	for range 2 {
		u.mustRun("cluster", "finalize", "--yes")
	}
	u.Kill(last, "right after the finalization")
	u.refusesOldBinary(last)
	u.switchTo(binary, last)
	u.reports(last, `"upgrade":"finalized"`)
	for _, command := range gated {
		u.mustRun(command...)
	}
	u.finalized = true
	u.works("after the finalization")
	u.check()
}

// refusesOldBinary checks that the last release exits on a stopped node, and changes no file.
func (u *upgrading) refusesOldBinary(n *localcluster.Node) {
	u.t.Helper()
	before := filesIn(u.t, n.Dir)
	_, args := n.Command()
	u.wantFailure(run(u.t, time.Minute, "", u.old, args...), "has format 16")
	if !maps.Equal(before, filesIn(u.t, n.Dir)) {
		u.t.Errorf("the last release has changed the files in %s", n.Dir)
	}
}

// A node that joins before the finalization can be rolled back like the others. Each rollback
// restarts the delay, after which the cluster finalizes by itself.
func TestUpgradeFinalizesAfterItsDelay(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	u := startOldCluster(t, 1)
	first := u.Nodes[0]
	u.switchTo(binary, first)
	u.mustRun("cluster", "set", "finalize-after", "off")
	u.reports(first, `"upgrade":"pending","finalize_at_ms":0`)
	added, err := u.Add()
	if err != nil {
		t.Fatal(err)
	}
	u.switchTo(binary, added)
	u.switchTo(u.old, added)
	u.reports(first, fmt.Sprintf(`"old_node_ids":[%s]`, u.idOf(added)))
	u.switchTo(binary, added)

	// The last release leads the system range, and therefore does not record the rollback.
	u.switchTo(u.old, first)
	upgraded := time.Now()
	u.switchTo(binary, first)
	u.mustRun("cluster", "set", "finalize-after", "1h")
	u.wantDue(upgraded.Add(time.Hour))
	u.mustRun("cluster", "set", "finalize-after", "10s")
	u.reports(added, `"upgrade":"finalized"`)
	u.Terminate(added)
	u.refusesOldBinary(added)
}

// The delay has long passed since the other nodes were upgraded.
func TestReplacingTheLastOldNodeRestartsTheDelay(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	u := startOldCluster(t, 3)
	first, last := u.Nodes[0], u.Nodes[2]
	u.switchTo(binary, u.Nodes[:2]...)
	u.loseVolume(last)
	replaced := time.Now()
	u.switchTo(binary, last)
	u.reports(first, `"nodes_total":3`)
	u.wantDue(replaced.Add(24 * time.Hour))
}

// The automatic finalization has begun, and waits for a node's confirmation.
func TestTurningOffTheDelayStopsAFinalizationThatIsDue(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	u := startOldCluster(t, 3)
	u.switchTo(binary, u.Nodes...)
	leader := u.Leader(base.SystemRange)
	frozen := u.Nodes[(slices.Index(u.Nodes, leader)+1)%3]
	signal := func(s syscall.Signal) {
		if err := syscall.Kill(frozen.PID(), s); err != nil {
			t.Fatal(err)
		}
	}
	set := func(delay string) {
		if a := u.through(leader, "cluster", "set", "finalize-after", delay); a.code != 0 {
			t.Fatal(a.err)
		}
	}
	signal(syscall.SIGSTOP)
	set("10s")
	poll.Until(t, time.Minute, "a first attempt", func(context.Context) string {
		if !strings.Contains(leader.LogTail(1<<20), "cannot finalize the upgrade yet") {
			return "none has failed"
		}
		return ""
	})
	proctest.Pause(t.Context(), 1500*time.Millisecond) // into the next attempt, which has no other sign
	set("off")
	signal(syscall.SIGCONT)
	u.Healthy(3)
	u.switchTo(u.old, frozen)
	u.reports(leader, `"upgrade":"pending"`)
}

// wantDue waits until the automatic finalization is due no earlier than the given time.
func (u *upgrading) wantDue(earliest time.Time) {
	u.t.Helper()
	poll.Until(u.t, 30*time.Second, "the delay to start again", func(ctx context.Context) string {
		s, err := u.Client.Cluster.Status(ctx)
		if due := s.GetUpgrade().GetFinalizeAtMs(); due < earliest.UnixMilli() {
			return fmt.Sprint(time.UnixMilli(due), err)
		}
		return ""
	})
}

// One node cannot convert its directory, and the others crash after they have done so.
func TestInterruptedFinalizationCompletesByItself(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	u := startOldCluster(t, 3)
	u.switchTo(binary, u.Nodes...)
	u.mustRun("kv", "put", "k", "acknowledged")
	stuck := u.Nodes[2]
	obstacle := filepath.Join(stuck.Dir, "FORMAT.tmp")
	if err := os.Mkdir(obstacle, 0o700); err != nil {
		t.Fatal(err)
	}
	u.wantFailure(u.cli("cluster", "finalize", "--yes"),
		"node "+u.idOf(stuck)+" cannot convert its data directory", "is a directory", "no longer possible")
	u.switchTo(u.old, stuck) // the race of a rollback with the finalization
	u.reports(u.Nodes[0], `"upgrade":"finalizing"`)
	u.KillAll()
	if err := os.Remove(obstacle); err != nil {
		t.Fatal(err)
	}
	runs(stuck, binary)
	if err := u.StartAll(); err != nil {
		t.Fatal(err)
	}
	u.reports(stuck, `"upgrade":"finalized"`)
	if got := u.mustRun("kv", "get", "k"); !strings.Contains(got, "acknowledged") {
		t.Errorf("the key is %q", got)
	}
}
