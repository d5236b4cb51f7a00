package simtest

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/cryptotest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// startForSchedules starts a cluster without the usual clients, and waits until it supports
// schedules. The topic has no retention limit, so it keeps every run for the checks.
func startForSchedules(t *testing.T, cfg Config) *World {
	t.Helper()
	cryptotest.SetGlobalRandom(t, cfg.Seed)
	// Retries must be deduplicated for as long as the clients send them.
	window, kept := command.RequestWindow, command.HistoryKept
	command.RequestWindow, command.HistoryKept = 2*changeTimeout, 3*changeTimeout
	t.Cleanup(func() { command.RequestWindow, command.HistoryKept = window, kept })

	cfg.SchedulesOnly = true
	w := newWorld(cfg)
	w.forgets = false // such clients would wait for most of that window before they retry
	// Request IDs are derived from a timestamp, and no client has received one yet.
	w.load.latest = base.TimestampAt(w.trueMS() - 1000)
	w.start()
	w.after(500*time.Millisecond, w.found)
	w.await(func() bool {
		return !slices.ContainsFunc(w.nodes, func(n *node) bool { return !n.store.LevelKnown() })
	}, func() string { return "some nodes have not heard from placement" })
	requireNoViolation(t, w)
	return w
}

func requireNoViolation(t *testing.T, w *World) {
	t.Helper()
	if len(w.broken) > 0 {
		tail := w.trace.tail()
		t.Fatalf("%s\nreplay: %s\nthe end of the trace:\n%s",
			strings.Join(w.broken, "\n"), tier.ReplayCommand(t), strings.Join(tail[max(0, len(tail)-told):], "\n"))
	}
}

// Clients put, pause, resume and delete schedules while nodes crash, leaders change and the topic's
// ranges split. Afterwards, the topic must contain exactly the runs that the acknowledged changes
// allow.
func TestSchedulesUnderFaults(t *testing.T) {
	t.Run("small", func(t *testing.T) {
		simulateSchedules(t, Config{Seed: 1, Nodes: 3, Small: true, Faults: 25 * time.Second}, 200)
	})
	for i := range uint64(4) {
		// Only runs that are not Small have placement and random limits on queues and messages.
		cfg := Config{
			Seed: *first + i, Nodes: 3 + 2*int(i/2), Small: i < 2, Faults: 25 * time.Second,
			Protocol: [...]base.Protocol{base.ProtocolRaft, base.ProtocolChain}[i%2],
		}
		t.Run(fmt.Sprintf("%v-%d-nodes", cfg.Protocol, cfg.Nodes), func(t *testing.T) {
			tier.Long(t)
			t.Logf("seed %d, from -first %d", cfg.Seed, *first)
			simulateSchedules(t, cfg, 2000)
		})
	}
}

func simulateSchedules(t *testing.T, cfg Config, schedules int) {
	const clients = 8
	w := startForSchedules(t, cfg)
	l := newScheduleLoad(w, schedules)
	for range clients {
		l.create()
	}
	w.await(func() bool { return l.created == schedules && l.idle() },
		func() string { return "some schedules have not been created" })
	requireNoViolation(t, w)

	leadersBefore := w.topicLeaders()
	m := &nemesis{w: w}
	m.start()
	// The seed selects the kinds of random faults, but every run needs the following ones.
	for _, p := range [...]base.Partition{1, partsPerRange + 1} {
		key := keys.Partition(partition(p))
		m.later(time.Second, cfg.Faults/2, func() { m.splitAt(key) })
		m.later(time.Second, cfg.Faults/2, func() { m.crashLeaderOf(key) })
	}
	for range clients {
		l.churn()
	}
	w.runFor(cfg.Faults)
	m.stop()
	w.settle()

	endMS := w.trueMS()
	w.runFor(2 * time.Second)
	w.await(w.level, func() string { return "replicas lag behind one another" })
	requireNoViolation(t, w)
	w.checkReplicas()
	runs := l.check(endMS)
	requireNoViolation(t, w)

	for _, c := range []struct {
		what       string
		got, least int
	}{
		{"crashes", w.count.Crashes, 2},
		{"new leaders of the topic's ranges", w.topicLeaders() - leadersBefore, 2},
		{"splits of the topic's ranges", w.topicRanges() - partitions/partsPerRange, 1},
		{"retried changes", w.count.Retried, 5},
		{"puts", l.changes[timeline.PutSchedule], 5},
		{"pauses", l.changes[timeline.PauseSchedule], 5},
		{"resumes", l.changes[timeline.ResumeSchedule], 1},
		{"deletes", l.changes[timeline.DeleteSchedule], 5},
		{"runs", runs, 3 * schedules},
	} {
		t.Logf("%s: %d", c.what, c.got)
		if c.got < c.least && *first == 1 { // a fresh seed may happen to be uneventful
			t.Errorf("the simulation had too few %s: got %d, want at least %d", c.what, c.got, c.least)
		}
	}
}

// splitAt splits a range at a key. It retries, because other faults may prevent the split.
func (m *nemesis) splitAt(key []byte) {
	m.w.split(key)
	m.later(time.Second, 2*time.Second, func() { m.splitAt(key) })
}

// crashLeaderOf cuts the power of the leader of a key's range, as soon as that range has one.
func (m *nemesis) crashLeaderOf(key []byte) {
	if n := m.w.orderer(m.w.owner(key).Range); n != nil {
		m.powerLoss(n)
		return
	}
	m.later(100*time.Millisecond, 200*time.Millisecond, func() { m.crashLeaderOf(key) })
}

// topicLeaders returns the number of terms in which the topic's two original ranges had a leader.
func (w *World) topicLeaders() (n int) {
	for k := range w.watch.leaders {
		if k.r == rangeOf(0) || k.r == rangeOf(partsPerRange) {
			n++
		}
	}
	return n
}

func (w *World) topicRanges() (n int) {
	for i := range w.ranges {
		if w.ranges[i].Topic == topic {
			n++
		}
	}
	return n
}

// startOneSchedule starts a cluster with a single schedule, so that nothing else advances the range
// clock. It returns the schedule's pending run, which is at least 400 ms away.
func startOneSchedule(t *testing.T, put scheduleState) (*World, *scheduleModel, storedRun) {
	t.Helper()
	w := startForSchedules(t, Config{Seed: 1, Nodes: 3, Small: true})
	l := newScheduleLoad(w, 1)
	s := l.schedules[0]
	l.change(s, timeline.PutSchedule, put, func() {})
	w.await(l.idle, func() string { return "the schedule has not been created" })
	w.runFor(time.Duration(put.rule.next(w.trueMS())+500-w.trueMS()) * time.Millisecond)
	runs := w.storedRuns()[s.name]
	requireNoViolation(t, w)
	if want := put.rule.next(w.trueMS()); len(runs) == 0 || runs[len(runs)-1].runMS != want {
		t.Fatalf("the runs are %+v, want a pending run at %d", runs, want)
	}
	return w, s, runs[len(runs)-1]
}

// All nodes are down for 20 minutes. Afterwards, the pending run and the runs of the last minute
// fire late. Older runs are skipped and counted, except for the newest 1,000 with CatchUp.
func TestScheduleAfterOutage(t *testing.T) {
	const (
		outage     = 20 * time.Minute
		overdueMS  = 60_000
		maxCatchUp = 1000
		planningMS = 200 // limits the time from the evaluation of a rule until its Plan is applied
	)
	for _, c := range []struct {
		name string
		put  scheduleState
	}{
		{"interval", scheduleState{rule: simpleRule{periodMS: 1000}}},
		// The count of a cron rule's skipped runs stops at 1,000, so this rule must have fewer.
		{"cron", scheduleState{rule: simpleRule{periodMS: 2000, cron: true}}},
		{"interval-catch-up", scheduleState{rule: simpleRule{periodMS: 1000}, catchUp: true}},
		{"cron-catch-up", scheduleState{rule: simpleRule{periodMS: 1000, cron: true}, catchUp: true}},
		{"catch-up-below-limit", scheduleState{rule: simpleRule{periodMS: 5000}, catchUp: true}},
	} {
		t.Run(c.name, func(t *testing.T) {
			w, s, pending := startOneSchedule(t, c.put)
			rule := c.put.rule
			for _, n := range w.nodes {
				n.crash(none)
			}
			w.runFor(outage)
			restartMS := w.trueMS()
			for _, n := range w.nodes {
				n.start()
			}
			w.runFor(5 * time.Second)
			runs := w.storedRuns()[s.name]
			requireNoViolation(t, w)

			i := slices.Index(runs, pending)
			if _, clockMS := w.replicaOf(s.partition); i < 0 || i == len(runs)-1 || clockMS < restartMS {
				t.Fatalf("at clock %d, the runs are %+v, want %+v to be due and followed by others",
					clockMS, runs, pending)
			}
			runs = runs[i+1:]
			// An overdue run is due at the time of its Plan. That time also determines which runs
			// are too old.
			oldest := func(planMS int64) int64 {
				cutMS := planMS - overdueMS
				if c.put.catchUp {
					cutMS -= maxCatchUp * rule.periodMS
				}
				return rule.next(max(cutMS, pending.runMS))
			}
			firstMS, planMS := runs[0].runMS, runs[0].position.DueMS
			if planMS < restartMS || firstMS < oldest(planMS-planningMS) || firstMS > oldest(planMS) {
				t.Errorf("the Plan at %d starts with run %d, want %d and a Plan after the restart at %d",
					planMS, firstMS, oldest(planMS), restartMS)
			}
			for i, r := range runs {
				if want := firstMS + int64(i)*rule.periodMS; r.runMS != want {
					t.Fatalf("run %d after the outage is scheduled for %d, want %d", i, r.runMS, want)
				}
			}
			if lastMS, want := runs[len(runs)-1].runMS, rule.next(w.trueMS()); lastMS != want {
				t.Errorf("the last run is scheduled for %d, want %d", lastMS, want)
			}
			want := uint64((firstMS-pending.runMS)/rule.periodMS - 1)
			if got := w.storedSchedule(s).Skipped; got != want {
				t.Errorf("the schedule counts %d skipped runs, want %d", got, want)
			}
			t.Logf("%d runs were published, and %d were skipped", len(runs), want)
		})
	}
}

// After the cancellation, the range has no pending event. The leader must still advance the range
// clock, or it would never plan the following run.
func TestScheduleContinuesAfterCancelledRun(t *testing.T) {
	rule := simpleRule{periodMS: 2000}
	w, s, pending := startOneSchedule(t, scheduleState{rule: rule})
	cancel := &timeline.Cancel{Partition: s.partition, Events: []timeline.Ref{{Position: pending.position}}}
	w.propose(make(leaders), keys.Partition(s.partition), command.Header{Kind: command.KindCancel}, cancel, time.Second,
		func(res *command.Result, err error) {
			if err != nil || res.Changes[0].Result != timeline.ResultCancelled {
				w.violated("cancelling the pending run returned %+v, %v", res, err)
			}
		})
	w.runFor(time.Duration(rule.periodMS) * time.Millisecond)
	runs := w.storedRuns()[s.name]
	requireNoViolation(t, w)
	if want := rule.next(pending.runMS); runs[len(runs)-1].runMS != want || runs[len(runs)-1].position.DueMS != want {
		t.Errorf("the runs are %+v, want the last one at %d", runs, want)
	}
	if slices.ContainsFunc(runs, func(r storedRun) bool { return r.runMS == pending.runMS }) {
		t.Errorf("the runs are %+v, want none at the cancelled time %d", runs, pending.runMS)
	}
}
