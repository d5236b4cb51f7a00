package simtest

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/cryptotest"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/leases"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// These tests cover the extension of the oracle's window (T3). They use the product's election
// timeout, because they check its guarantee in seconds.

const (
	productTick = 100 * time.Millisecond
	// throttledFsync is longer than a window without an extension.
	throttledFsync = 1500 * time.Millisecond
)

// timestampProbe fetches timestamps all the time, and checks that they are ordered and not early.
type timestampProbe struct {
	l            *lasting
	highest      base.Timestamp
	receivedAt   clock.Mono
	longestPause time.Duration
}

func startProbed(t *testing.T, cfg Config) (*lasting, *timestampProbe) {
	cfg.Tick, cfg.CallTimeout = productTick, requestTimeout
	l := startLasting(t, cfg)
	p := &timestampProbe{l: l, receivedAt: l.mono()}
	p.fetch()
	return l, p
}

func (p *timestampProbe) fetch() {
	l := p.l
	l.after(50*time.Millisecond, p.fetch)
	n, before := l.anyNode(), p.highest
	if n == l.victim {
		return
	}
	n.deliver(func() {
		n.store.Timestamps().FetchTimestamps(1, func(ts base.Timestamp, err error) {
			if err == nil {
				p.received(ts, before)
			}
		})
	})
}

func (p *timestampProbe) received(ts, before base.Timestamp) {
	l := p.l
	if ts <= before {
		l.violated("T3: the oracle issued %v after %v", ts, before)
	}
	if earlyMS := ts.Millis() - l.trueMS(); earlyMS > honestOffset.Milliseconds()+slackMS {
		l.violated("T3: a timestamp is %d ms early", earlyMS)
	}
	p.highest = max(p.highest, ts)
	p.longestPause = max(p.longestPause, l.mono().Sub(p.receivedAt))
	p.receivedAt = l.mono()
}

// extension returns the extension of the oracle's current bound.
func (l *lasting) extension() time.Duration {
	n := l.orderer(base.SystemRange)
	if n == nil {
		return 0
	}
	status := n.store.Replica(base.SystemRange).Oracle
	if status == nil {
		return 0
	}
	return time.Duration(status.Bound.Logical()) * time.Millisecond
}

func (l *lasting) requireExtension(least time.Duration) {
	l.t.Helper()
	if l.runUntil(l.mono().Add(5*time.Second), func() bool { return l.extension() >= least }); l.extension() < least {
		l.violated("the window is extended by %v, want at least %v", l.extension(), least)
	}
	requireNoViolation(l.t, l.World)
}

func (w *World) slowAllDisks(fsync time.Duration) {
	for _, n := range w.nodes {
		n.slow = fsync
	}
}

// stall lets the disks of some nodes hang for a while.
func (l *lasting) stall(d time.Duration, nodes ...*node) {
	for _, n := range nodes {
		n.slow = time.Hour
	}
	l.runUntil(l.mono().Add(time.Second), func() bool { return l.orderer(base.SystemRange).commit != 0 })
	l.runFor(d)
	for _, n := range nodes {
		n.diskGoesOn()
	}
}

func TestSlowDisksOnAllNodesServeRequests(t *testing.T) {
	tier.ReplayOnFailure(t)
	for _, tc := range []struct {
		nodes int
		fsync time.Duration
	}{
		{1, throttledFsync},
		{3, throttledFsync},
		{5, 2 * time.Second},
		{3, 800 * time.Millisecond},
	} {
		t.Run(fmt.Sprintf("nodes=%d,fsync=%v", tc.nodes, tc.fsync), func(t *testing.T) {
			l, p := startProbed(t, Config{Seed: *first, Nodes: tc.nodes, Protocol: base.ProtocolRaft})
			l.publish(l.trueMS()) // The first publish takes another commit, to raise the range's level.
			l.slowAllDisks(tc.fsync)
			l.serve(12*time.Second, false)
			p.longestPause = 0
			dueMS := l.trueMS() + 10_000
			l.publish(dueMS)
			l.serve(15*time.Second, true)
			l.requireFired(dueMS)
			l.runFor(requestTimeout)
			if p.longestPause > time.Second/2 {
				l.violated("the oracle has paused for %v", p.longestPause)
			}

			l.slowAllDisks(0)
			l.runFor(10 * time.Second)
			if e := l.extension(); e != 0 {
				l.violated("the window is still extended by %v", e)
			}
			requireNoViolation(t, l.World)
		})
	}
}

// Reads of a busy key wait for a commit, as renewals do. With five nodes, two have no replica.
func TestSlowDisksOnAllNodesServeBusyReadsAndRenewals(t *testing.T) {
	tier.ReplayOnFailure(t)
	for _, nodes := range []int{1, 3, 5} {
		t.Run(fmt.Sprintf("nodes=%d", nodes), func(t *testing.T) {
			l, _ := startProbed(t, Config{Seed: *first, Nodes: nodes, Protocol: base.ProtocolRaft})
			l.serve(2*time.Second, true) // Each router learns the time.
			l.slowAllDisks(throttledFsync)
			l.useBusyKey(12*time.Second, false)
			l.useBusyKey(15*time.Second, true)
			l.runFor(requestTimeout + time.Second)
			requireNoViolation(t, l.World)
		})
	}
}

// useBusyKey writes one key through each node in turn, reads it at a fresh timestamp, and renews a
// lease. The lease need not exist, because its renewal goes through the log all the same.
func (l *lasting) useBusyKey(d time.Duration, mustSucceed bool) {
	const interval = 300 * time.Millisecond
	key := base.PointSpan(logical("busy"))
	put := mvcc.OneOp(mvcc.Op{Kind: mvcc.OpPut, Span: key})
	get := wire.ReadRequest{Reads: []wire.Read{{Span: key}}}
	for i := range int(d / interval) {
		n := l.nodes[i%len(l.nodes)]
		l.send(n, "put", mustSucceed, func(_ []byte, by base.RequestAttempt, done func(error)) {
			n.router.BeginTxn(context.Background(), requestTimeout, by, put,
				func(_ *mvcc.TxnResult, _ base.Timestamp, err error) { done(err) })
		})
		l.send(n, "read", mustSucceed, func(_ []byte, _ base.RequestAttempt, done func(error)) {
			n.router.BeginRead(context.Background(), requestTimeout, get, func(_ wire.ReadReply, err error) { done(err) })
		})
		l.send(n, "renewal", mustSucceed, func(_ []byte, _ base.RequestAttempt, done func(error)) {
			leases.New(n.router, nil).Renew(base.DefaultKeyspace, 1, "", func(_ leases.Renewed, err error) { done(err) })
		})
		l.runFor(interval)
	}
}

// A new campaign would cancel the election before its votes are saved. The transactions keep the
// disks busy, so that two replicas campaign during one fsync.
func TestSlowDisksOnAllNodesElectLeaders(t *testing.T) {
	tier.ReplayOnFailure(t)
	for _, nodes := range []int{3, 5} {
		for _, fsync := range []time.Duration{700 * time.Millisecond, throttledFsync} {
			for _, loss := range oracleLosses[:2] { // a crash and a freeze
				t.Run(fmt.Sprintf("nodes=%d,fsync=%v,%s", nodes, fsync, loss.name), func(t *testing.T) {
					l, _ := startProbed(t, Config{Seed: *first, Nodes: nodes, Protocol: base.ProtocolRaft})
					l.publish(l.trueMS())
					l.victim = l.orderer(base.SystemRange)
					for i, n := range l.nodes { // Disks in lockstep would split the vote more often.
						n.slow = fsync + time.Duration(i)*5*time.Millisecond
					}
					l.serve(12*time.Second, false)
					loss.inject(l)
					l.serve(recoveryBound+20*fsync, false)
					l.serve(requestTimeout+time.Second, true)
					requireNoViolation(t, l.World)
				})
			}
		}
	}
}

// The run's final checks show that no job was early or lost.
func TestSlowDisksOnAllNodesRunJobs(t *testing.T) {
	tier.ReplayOnFailure(t)
	cfg := Config{
		Seed: *first, Nodes: 3, Protocol: base.ProtocolRaft, Small: true, Jobs: anyFaults,
		Tick: productTick, CallTimeout: requestTimeout,
	}
	cryptotest.SetGlobalRandom(t, cfg.Seed)
	report(t, cfg, run(cfg, func(w *World) {
		w.runFor(10 * time.Second)
		w.slowAllDisks(throttledFsync)
		w.runFor(20 * time.Second) // Jobs that were due before the fault have ended by then.
		before := w.count
		w.runFor(20 * time.Second)
		// Few jobs extend their deadlines, so a period without any extension is no fault.
		if w.count.Jobs == before.Jobs || w.count.Acked == before.Acked {
			w.violated("jobs make no progress: the counts went from %+v to %+v", before, w.count)
		}
	}))
}

// A new placement leader accepts no heartbeats until its oracle has passed the extended bound.
func TestWaitForAnExtendedWindowEvictsNoChainMember(t *testing.T) {
	l, _ := startProbed(t, Config{Seed: 1, Nodes: 3, Protocol: base.ProtocolChain})
	old := l.orderer(base.SystemRange)
	l.slowAllDisks(950 * time.Millisecond)
	l.serve(10*time.Second, false)
	l.requireExtension(2500 * time.Millisecond)
	for _, n := range l.nodes {
		n.diskGoesOn()
	}
	l.victim = old
	old.crash(none)
	l.runUntil(l.mono().Add(recoveryBound), l.hasEvictedHealthyNode)
	if l.hasEvictedHealthyNode() {
		l.violated("a chain has evicted a healthy node")
	}
	requireNoViolation(t, l.World)
}

// A save can wait for the previous fsync, so that it takes as long as one on a stalled disk.
func TestSlowDisksOnAllNodesEvictNoChainMember(t *testing.T) {
	tier.ReplayOnFailure(t)
	for _, fsync := range []time.Duration{1600 * time.Millisecond, 1900 * time.Millisecond} {
		l, _ := startProbed(t, Config{Seed: *first, Nodes: 3, Protocol: base.ProtocolChain})
		l.slowAllDisks(fsync)
		for range 60 {
			l.serve(time.Second, false)
			if l.hasEvictedHealthyNode() {
				t.Fatalf("with fsyncs of %v, a chain has evicted a node", fsync)
			}
		}
		requireNoViolation(t, l.World)
	}
}

func (l *lasting) hasEvictedHealthyNode() bool {
	for _, n := range l.others() {
		for _, v := range n.store.Replicas() {
			for _, member := range v.Descriptor.Replicas {
				if member.Role == base.RoleOut && l.node(member.Node) != l.victim {
					return true
				}
			}
		}
	}
	return false
}

// slowCommits are the ways in which the oracle's node, the victim, comes to extend its window.
var slowCommits = []struct {
	name   string
	inject func(*lasting)
}{
	{"own-disk-slow", func(l *lasting) { // It is just too fast for a handover.
		l.victim.slow = 480 * time.Millisecond
		l.serve(4*time.Second, false)
		l.requireExtension(time.Second / 2)
	}},
	{"own-disk-stalls", func(l *lasting) {
		l.stall(900*time.Millisecond, l.victim)
		l.requireExtension(time.Second / 4) // The next bound may be proposed 0.5 s into the stall.
	}},
	{"all-disks-stall", func(l *lasting) {
		l.stall(3*time.Second, l.nodes...)
		l.requireExtension(4 * time.Second)
	}},
	{"all-disks-slow", func(l *lasting) {
		l.slowAllDisks(2500 * time.Millisecond)
		l.serve(10*time.Second, false)
		l.requireExtension(4 * time.Second)
		for _, n := range l.nodes {
			n.diskGoesOn()
		}
	}},
}

// oracleLosses are the ways in which the victim stops running the oracle.
var oracleLosses = []struct {
	name   string
	inject func(*lasting)
}{
	{"crash", func(l *lasting) { l.victim.crash(none) }},
	{"freeze", func(l *lasting) { l.victim.pause(time.Hour) }},
	{"stalled-disk", func(l *lasting) { l.victim.slow = time.Hour }},
	{"blocked-workers", func(l *lasting) { l.victim.blocked = true }},
	{"handover", func(l *lasting) {
		l.victim.deliver(func() { _ = l.victim.store.Post(base.SystemRange, replica.Transfer{Prepared: true}) })
		// A disk that is only somewhat slow would stay in its chains, and delay their writes.
		l.after(3*time.Second, l.victim.diskGoesOn)
	}},
	{"restart-of-all", (*lasting).restartAll},
}

// The successor must neither jump to the extended bound, nor wait for it too long. The seed selects
// the protocol and the size of the cluster.
func TestOracleFailoverWithAnExtendedWindow(t *testing.T) {
	tier.Long(t)
	tier.ReplayOnFailure(t)
	for i, slow := range slowCommits {
		for j, loss := range oracleLosses {
			for seed := *first; seed < *first+uint64(*livenessSeeds); seed++ {
				variant := seed + uint64(i+j)
				cfg := Config{
					Seed: seed, Nodes: 3 + 2*int(variant/2%2),
					Protocol: [...]base.Protocol{base.ProtocolRaft, base.ProtocolChain}[variant%2],
				}
				name := fmt.Sprintf("%s/%s/seed=%d,%v,nodes=%d", slow.name, loss.name, seed, cfg.Protocol, cfg.Nodes)
				t.Run(name, func(t *testing.T) {
					l, p := startProbed(t, cfg)
					l.victim = l.orderer(base.SystemRange)
					// The guarantee does not cover a slowdown of all disks that another disk fault
					// follows. The victim compares its disk with a slow commit, and hands over
					// late. Or a chain must wait for the oracle, and then for the lease of a member
					// that cannot be fenced.
					handsOverLate := slow.name == "all-disks-slow" && loss.name == "stalled-disk"
					waitsForLease := strings.HasPrefix(slow.name, "all-disks") && loss.name == "blocked-workers" &&
						cfg.Protocol == base.ProtocolChain
					if handsOverLate || waitsForLease {
						slow.inject(l)
						loss.inject(l)
						l.serve(2*recoveryBound, false)
						l.serve(requestTimeout+time.Second, true)
						requireNoViolation(t, l.World)
						return
					}
					l.endure(func(l *lasting) {
						slow.inject(l)
						p.longestPause = 0 // A pause that has not ended still counts in full.
						loss.inject(l)
					}, false)
					t.Logf("the oracle has paused for %v", p.longestPause)
					if p.longestPause > recoveryBound {
						t.Errorf("the pause exceeds %v", recoveryBound)
					}
				})
			}
		}
	}
}
