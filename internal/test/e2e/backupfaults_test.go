//go:build e2e

package e2e

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/disk/archive"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/fakes3"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var everyFault = flag.Bool("every-fault", false,
	"TestBackupsFailAtEachStep has each fault at each step, and not only one")

// While clients write, the test makes the command, a node or the object store fail at each step of
// a backup, or creates and prunes other backups at the same location. Every backup that is listed
// afterwards must be complete: it restores all writes that were acknowledged before it began, and
// no partial transaction.
func TestBackupsFailAtEachStep(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	store := fakes3.New(t)
	const place = "s3://" + fakes3.Bucket + "/load"
	c := start(t, 3)
	clients := startClients(t, c)

	// A step is a kind of request that the store gets.
	steps := []struct{ method, path string }{
		{http.MethodGet, "prefix=load%2Fbackups%2F"}, {http.MethodGet, "/load/backups/"},
		{http.MethodGet, "prefix=load%2Fchunks%2F"}, {http.MethodPut, "/load/chunks/"},
		{http.MethodPut, "/load/drafts/"}, {http.MethodPut, "/load/backups/"}, {http.MethodDelete, "/load/drafts/"},
	}
	const aNodeIsKilled = "a node is killed"
	var command *exec.Cmd
	var busiest *localcluster.Node
	faults := []struct {
		name   string
		fatal  bool // to the command
		strike func()
	}{
		{aNodeIsKilled, false, func() { c.Kill(busiest, "amid a backup") }},
		{"the store is away", false, func() { awayForAWhile(store) }},
		{"the command is killed", true, func() { _ = command.Process.Kill() }},
		{"others make and prune backups", false, func() {
			for _, args := range [][]string{{"backup", "create", place}, {"backup", "prune", place, "--keep", "0s"}} {
				if a := c.cli(args...); a.code != 0 {
					t.Errorf("%q: %s", args, a.err)
				}
			}
		}},
	}
	answered := clients.answered.Load() // before the last backup began that is surely there
	if a := c.cli("backup", "create", place); a.code != 0 {
		t.Fatal(a.err)
	}
	for i, step := range steps {
		tried := false
		for j, f := range faults {
			if !*everyFault && i != j+len(steps)-len(faults) {
				continue
			}
			what := fmt.Sprintf("%s at step %d", f.name, i+1)
			busiest = clients.busiest()
			tried = true
			before := clients.answered.Load()
			command = exec.CommandContext(poll.Context(t, time.Minute), binary, "--endpoints", c.Endpoints(), "backup",
				"create", place)
			var errOut strings.Builder
			command.Stderr = &errOut
			var struck sync.Once
			store.Intercept(func(_ http.ResponseWriter, r *http.Request) {
				if r.Method == step.method && strings.Contains(r.URL.String(), step.path) {
					struck.Do(func() {
						store.Intercept(nil)
						f.strike()
					})
				}
			})
			err := command.Run()
			store.Intercept(nil)
			struck.Do(func() { t.Errorf("%s: there was no such step", what) })
			t.Logf("%s %s: %v %s", proctest.Clock(), what, err, errOut.String())
			if !busiest.Running() {
				c.Restart(busiest)
				c.Healthy(len(c.Nodes))
			}
			// One of its ranges at least was not read yet when the first chunk came.
			if lost := strings.Contains(errOut.String(),
				"restarting the backup"); lost != (f.name == aNodeIsKilled && step.path == "/load/chunks/") {
				t.Errorf("%s: another moment was necessary: %v", what, lost)
			}
			if err == nil {
				answered = before
			}
			if err != nil && !f.fatal {
				t.Errorf("%s: %v, %s", what, err, errOut.String())
			}
		}
		if !tried {
			continue
		}
		if a := c.cli("backup", "verify", place); a.code != 0 {
			t.Errorf("after step %d: %s", i+1, a.err)
		}
		clients.comeBack(place, answered, i)
	}
}

// awayForAWhile has a store drop its next requests.
func awayForAWhile(store *fakes3.Store) {
	var refused atomic.Int64
	store.Intercept(func(http.ResponseWriter, *http.Request) {
		if refused.Add(1) <= 5 {
			panic(http.ErrAbortHandler)
		}
	})
}

// While clients write, the test makes the command, a node or the object store fail at each step of
// a restore. If the command fails, running it again with --resume completes the restore. Every key
// must then have the value that it had at the backup timestamp.
func TestRestoresFailAtEachStep(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	store := fakes3.New(t)
	const place = "s3://" + fakes3.Bucket + "/load"
	c := start(t, 3)
	clients := startClients(t, c)
	poll.Until(t, 20*time.Second, "a transaction", func(context.Context) string {
		if clients.answered.Load() == 0 {
			return "none was answered"
		}
		return ""
	})
	answered := clients.answered.Load()
	c.ok("backup", "create", place, "--no-throttle")
	from, err := archive.Open(place)
	if err != nil {
		t.Fatal(err)
	}
	backup, err := from.Read(t.Context(), "")
	if err != nil {
		t.Fatal(err)
	}
	keys := func(keyspace string) string {
		return c.ok("kv", "get", "", "--prefix", "--keyspace", keyspace, "--rev", fmt.Sprint(backup.Revision),
			"-o", "json")
	}
	want := keys("load")
	if n := strings.Count(want, `"key"`); n < 500 {
		t.Fatalf("there are only %d keys", n)
	}

	checked := 0 // the restore first reads the last chunk of each range of a topic, for its guards
	for _, r := range backup.Ranges {
		if r.Topic != 0 && len(r.Chunks) > 0 {
			checked++
		}
	}

	// A step begins some time after the store has got a request: the manifest is read before
	// anything is made, and everything is opened behind the last chunk.
	steps := []struct {
		name, path string
		nth        int
		after      time.Duration
	}{
		{"making", "/load/backups/", 1, 100 * time.Millisecond},
		{"loading", "/load/chunks/", checked + 2, 0},
		{"opening", "/load/chunks/", checked + len(slices.Collect(backup.Chunks())), 30 * time.Millisecond},
	}
	var command *exec.Cmd
	var victim *localcluster.Node
	faults := []struct {
		name   string
		strike func()
	}{
		{"the command is killed", func() { _ = command.Process.Kill() }},
		{"the store is away", func() { awayForAWhile(store) }},
		{"a node is killed", func() { c.Kill(victim, "amid a restore") }},
	}
	for i, step := range steps {
		for j, f := range faults {
			n := i*len(faults) + j
			keyspace, topic := fmt.Sprint("load", n), fmt.Sprint("jobs", n)
			args := []string{"restore", place, "--keyspace", "load=" + keyspace, "--topic", "jobs=" + topic}
			victim = c.Nodes[(i+j)%len(c.Nodes)]
			var said strings.Builder
			command = exec.CommandContext(poll.Context(t, 2*time.Minute), binary,
				append(args, "--endpoints", c.Endpoints())...)
			command.Stderr = &said
			var requests atomic.Int64
			reached := make(chan struct{})
			store.Intercept(func(_ http.ResponseWriter, r *http.Request) {
				if strings.Contains(r.URL.Path, step.path) && requests.Add(1) == int64(step.nth) {
					close(reached)
				}
			})
			if err := command.Start(); err != nil {
				t.Fatal(err)
			}
			select {
			case <-reached:
			case <-poll.Context(t, time.Minute).Done():
				t.Fatalf("the restore does not come to %s", step.name)
			}
			proctest.Pause(t.Context(), step.after)
			f.strike()
			err := command.Wait()
			store.Intercept(nil)
			t.Logf("%s %s while %s: %v %s", proctest.Clock(), f.name, step.name, err, said.String())
			if !victim.Running() {
				c.Restart(victim)
				c.Healthy(len(c.Nodes))
			}
			if err != nil {
				c.ok(append(args, "--resume")...)
			}
			if keys(keyspace) != want {
				t.Errorf("%s while %s, and the keys are not those of the backup", f.name, step.name)
			}
			clients.judge(keyspace, topic, answered)
		}
	}
}

// clients do transactions over keys of several ranges and a topic, and write keys.
type clients struct {
	*cluster
	answered atomic.Int64 // transactions
}

func startClients(t *testing.T, c *cluster) *clients {
	t.Helper()
	l := &clients{cluster: c}
	for _, args := range [][]string{
		{"keyspace", "create", "load", "--split-at", "g", "--split-at", "m", "--split-at", "s"},
		{"topic", "create", "jobs", "--partitions", "2"},
	} {
		if a := c.cli(args...); a.code != 0 {
			t.Fatal(a.err)
		}
	}
	ctx, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	t.Cleanup(func() {
		stop()
		running.Wait()
	})
	running.Go(func() {
		for i := int64(1); proctest.Pause(ctx, 5*time.Millisecond); i++ {
			number := []byte(strconv.FormatInt(i, 10))
			again := func() error {
				_, err := c.Client.Update(ctx, func(tx *client.Tx) error {
					keys := tx.WithKeyspace("load")
					event := client.NewEvent{MessageID: string(number), Delay: 24 * time.Hour}
					return errors.Join(keys.Put([]byte("a"), number), keys.Put([]byte("z"), number),
						tx.Publish("jobs", event))
				})
				return err
			}
			for again() != nil && ctx.Err() == nil { // the same event has the same id
			}
			l.answered.Store(i)
		}
	})
	const keysFilled = 1000
	keys := c.Client.WithKeyspace("load")
	fill := func(i int, r *rand.ChaCha8) {
		value := make([]byte, 2<<10)
		_, _ = r.Read(value)
		_, _ = keys.Put(ctx, fmt.Appendf(nil, "%c/%04d", 'b'+i%24, i), value)
	}
	r := rand.NewChaCha8([32]byte{})
	for i := range keysFilled {
		fill(i, r)
	}
	running.Go(func() {
		for proctest.Pause(ctx, 5*time.Millisecond) {
			fill(int(r.Uint64()%keysFilled), r)
		}
	})
	return l
}

// busiest returns the node that leads the most ranges to which the clients write. There are more of
// them than nodes.
func (l *clients) busiest() (most *localcluster.Node) {
	l.t.Helper()
	poll.Until(l.t, 20*time.Second, "leaders of all ranges", func(ctx context.Context) string {
		nodes, err := l.Client.Cluster.Nodes(ctx)
		if err != nil {
			return err.Error()
		}
		led := make(map[uint64]int)
		for _, owner := range [][2]string{{"load", ""}, {"", "jobs"}} {
			ranges, err := l.Client.Cluster.Ranges(ctx, owner[0], owner[1])
			if err != nil {
				return err.Error()
			}
			for _, r := range ranges {
				led[r.GetLeader()]++
			}
		}
		best := 0
		for _, n := range nodes {
			if led[n.GetNodeId()] > best {
				most, best = l.At(n.GetAddress()), led[n.GetNodeId()]
			}
		}
		if led[0] > 0 || most == nil {
			return fmt.Sprint("leaders: ", led)
		}
		return ""
	})
	return most
}

// comeBack restores the last backup under other names, and looks at it.
func (l *clients) comeBack(place string, answered int64, i int) {
	l.t.Helper()
	keyspace, topic := fmt.Sprintf("load%d", i), fmt.Sprintf("jobs%d", i)
	if a := l.cli("restore", place, "--keyspace", "load="+keyspace, "--topic", "jobs="+topic); a.code != 0 {
		l.t.Error(a.err)
		return
	}
	l.judge(keyspace, topic, answered)
}

// judge looks whether what was restored has whole transactions, and at least so many. Then it
// deletes that.
func (l *clients) judge(keyspace, topic string, answered int64) {
	l.t.Helper()
	ctx := poll.Context(l.t, 10*time.Second)
	number := func(key string) uint64 {
		kv, err := l.Client.WithKeyspace(keyspace).Get(ctx, []byte(key))
		if err != nil || kv == nil {
			l.t.Fatalf("%s of %s: %v", key, keyspace, err)
		}
		n, _ := strconv.ParseUint(string(kv.Value), 10, 64)
		return n
	}
	events, err := l.Client.Events.Count(ctx, topic, client.EventFilter{}, client.CountOptions{Exact: true})
	if err != nil || len(events) != 1 {
		l.t.Fatal(events, err)
	}
	if a, z, n := number("a"), number("z"), events[0].Events; a != z || a != n || n < uint64(answered) {
		l.t.Errorf("the backup has transactions up to %d and %d, and %d events; %d transactions were answered before "+
			"it began", a, z, n, answered)
	}
	for _, args := range [][]string{{"keyspace", "delete", keyspace, "--yes"}, {"topic", "delete", topic, "--yes"}} {
		if a := l.cli(args...); a.code != 0 {
			l.t.Error(a.err)
		}
	}
}
