package node

import (
	"bytes"
	"errors"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/disk/certs"
	"github.com/almanacdb/almanac/internal/test/poll"
)

const oneDay = 24 * time.Hour

func TestJumpGuardIgnoresOnlyLargeJumpsForward(t *testing.T) {
	type step struct{ set, want time.Duration } // offsets of the machine's clock and of the node's
	for name, steps := range map[string][]step{
		"corrected":               {{40 * oneDay, 0}, {41 * oneDay, 0}, {time.Second, time.Second}},
		"small jumps":             {{6 * oneDay, 6 * oneDay}, {12 * oneDay, 12 * oneDay}, {0, 0}},
		"a small and a large one": {{oneDay, oneDay}, {9 * oneDay, oneDay}, {8 * oneDay, 8 * oneDay}},
		"backwards and corrected": {{-40 * oneDay, -40 * oneDay}, {40 * oneDay, -40 * oneDay}, {0, 0}},
	} {
		c := clock.NewManual(1_800_000_000_000)
		var offset time.Duration
		var log bytes.Buffer
		machine := func() time.Time { return time.UnixMilli(c.WallMS()).Add(offset) }
		g := newJumpGuard(machine, c.Mono, slog.New(slog.NewTextHandler(&log, nil)))
		wantErrors := 0
		for _, s := range steps {
			c.Advance(30 * oneDay) // Monotonic time also includes a suspend.
			offset = s.set
			got := g.now().Sub(time.UnixMilli(c.WallMS()))
			if got != s.want || g.ignoredJumpMS() != (s.set-s.want).Milliseconds() {
				t.Errorf("%s: at %v, the node is %v ahead and ignores %d ms", name, s.set, got, g.ignoredJumpMS())
			}
			if s.set != s.want {
				wantErrors = 1
			}
		}
		if strings.Count(log.String(), "does not follow it") != wantErrors {
			t.Errorf("%s: the log is %q", name, log.String())
		}
	}
}

// machineClock is a wall clock that a test can set.
type machineClock struct{ ahead atomic.Int64 }

func (c *machineClock) now() time.Time { return time.Now().Add(time.Duration(c.ahead.Load())) }

func (c *machineClock) set(ahead time.Duration) { c.ahead.Store(int64(ahead)) }

// clusterLead returns by how many days the cluster's time is ahead of real time.
func clusterLead(t *testing.T, n *Node) time.Duration {
	t.Helper()
	now, err := memberOf(n).router.FreshTimestamp(poll.Context(t, 20*time.Second))
	if err != nil {
		t.Fatal(err)
	}
	return time.Until(time.UnixMilli(now.Millis())).Round(oneDay)
}

func awaitClockRounds(t *testing.T, n *Node, rounds uint64) {
	t.Helper()
	count := func() uint64 { return memberOf(n).store.Replica(base.SystemRange).Oracle.Counted.Rounds }
	want := count() + rounds
	poll.True(t, "the oracle to sample the clock", func() bool { return count() >= want })
}

func TestNodeFollowsLargeJumpOnlyAfterRestart(t *testing.T) {
	t.Parallel()
	var machine machineClock
	o := testOptions(t.TempDir())
	o.Now = machine.now
	n := start(t, o)
	put(t, connect(t, n), "a", "1")
	machine.set(40 * oneDay)
	awaitProblems(t, n, "^the clock of node 1 has jumped 40 days ahead, and the node does not follow it")
	awaitClockRounds(t, n, 3)
	if lead := clusterLead(t, n); lead != 0 || n.clockError().Round(oneDay) != 40*oneDay {
		t.Errorf("the cluster is %v ahead, and the metric reports %v", lead, n.clockError())
	}
	stop(n)
	n = start(t, o)
	awaitProblems(t, n, "^$")
	if lead := clusterLead(t, n); lead != 40*oneDay {
		t.Errorf("after a restart, the cluster is %v ahead", lead)
	}

	// A machine that starts in the past may return to the cluster's time.
	stop(n)
	machine.set(-1000 * oneDay)
	n = start(t, o)
	awaitProblems(t, n, "ahead of its clocks")
	machine.set(40 * oneDay)
	awaitProblems(t, n, "^$")
}

// The node restarts with a clock that is three years ahead, and that is then corrected.
func TestClusterThatIsAheadKeepsDataAndClients(t *testing.T) {
	t.Parallel()
	var machine machineClock
	ca := newAuthority(t)
	root := filepath.Join(ca.Path, certs.Root)
	o := testOptions(t.TempDir())
	o.Now, o.Certs = machine.now, given(t, ca)
	n := start(t, o)
	ctx := poll.Context(t, time.Minute)
	c := connectAs(t, root, n)
	if _, err := c.Events.CreateTopic(ctx, "t", client.TopicOptions{Partitions: 1, Retention: oneDay}); err != nil {
		t.Fatal(err)
	}
	paid := client.NewEvent{MessageID: "paid"}
	first, err := c.Events.Publish(ctx, "t", paid)
	if err != nil {
		t.Fatal(err)
	}
	stop(n)

	machine.set(1100 * oneDay)
	n = start(t, o)
	poll.True(t, "a sweep at the new time", func() bool {
		return slices.ContainsFunc(memberOf(n).store.Replicas(), func(v *replica.Visible) bool {
			return v.Descriptor.Topic != 0 && time.Until(time.UnixMilli(v.Clock.Millis())) > oneDay
		})
	})
	machine.set(0)
	poll.True(t, "the node to learn of the correction", func() bool { return time.Until(n.now()) < time.Minute })
	n.reloadCerts()
	c = connectAs(t, root, n)

	if _, _, err := c.Events.Get(ctx, "t", client.EventRef{Handle: first[0].Handle}); err != nil {
		t.Errorf("reading the event from before the jump returned %v", err)
	}
	if again, err := c.Events.Publish(ctx, "t", paid); err != nil || !again[0].Duplicate {
		t.Errorf("the repeated publish returned %+v, %v", again, err)
	}
	var commit client.CommitResult
	_, err = c.Update(ctx, func(tx *client.Tx) error {
		tx.OnCommit(func(r client.CommitResult) { commit = r })
		return tx.Publish("t", paid)
	})
	if err != nil || commit.Publishes[0] != client.PublishDuplicate {
		t.Errorf("the repeated publish in a transaction returned %+v, %v", commit, err)
	}
	nextWeek, later := client.NewEvent{Due: time.Now().Add(7 * oneDay)}, client.EventRef{MessageID: "later"}
	_, err = c.Events.Publish(ctx, "t", client.NewEvent{MessageID: "later", Delay: time.Hour},
		client.NewEvent{Due: time.Now().Add(-time.Second)})
	if err != nil {
		t.Errorf("a delay and a due time in the past returned %v", err)
	}
	_, publishErr := c.Events.Publish(ctx, "t", nextWeek)
	_, moveErr := c.Events.Reschedule(ctx, "t", later, nextWeek)
	_, txPublishErr := c.Update(ctx, func(tx *client.Tx) error { return tx.Publish("t", nextWeek) })
	_, txMoveErr := c.Update(ctx, func(tx *client.Tx) error { return tx.Reschedule("t", later, nextWeek) })
	for i, err := range []error{publishErr, moveErr, txPublishErr, txMoveErr} {
		e, ok := errors.AsType[*client.Error](err)
		if !ok || e.Reason != client.ReasonInvalid || e.RetryAfter.Round(oneDay) != 7*oneDay {
			t.Errorf("request %d with a due time next week returned %v", i, err)
		}
	}
}
