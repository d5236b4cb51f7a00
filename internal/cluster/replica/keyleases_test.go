package replica

import (
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
)

// leaseRig is a replica with key leases, an oracle and a quorum.
type leaseRig struct {
	*rig
	jump       time.Duration // how far the oracle's time has jumped ahead
	issued     base.Timestamp
	noOracle   bool
	noQuorum   bool
	leases     int
	lastChange clock.Mono // when the replica applied the last grant or renewal
}

func newLeaseRig(t *testing.T, leases int, ttl time.Duration, change ...func(*Options)) *leaseRig {
	g := &leaseRig{rig: newRig(t, userRange, change...), leases: leases}
	g.serve()
	g.submit(g.batch(lease.Op{Kind: lease.Grant, TTL: int64(ttl / time.Second)}))
	return g
}

// batch returns a command that applies an operation to every lease.
func (g *leaseRig) batch(op lease.Op) []byte {
	b := &lease.Batch{}
	for id := range g.leases {
		op.Lease = lease.Key(2, int64(id+1))
		b.Ops = append(b.Ops, op)
	}
	return encodeInternal(command.Header{Kind: command.KindLeases, SpanEpoch: 1}, b)
}

func (g *leaseRig) timestamp() base.Timestamp {
	g.issued = max(g.issued+1000, base.TimestampAt((time.Duration(g.now) + g.jump).Milliseconds()))
	g.anchored(g.issued.Millis())
	return g.issued
}

// respond plays the oracle and the quorum, as far as they are available.
func (g *leaseRig) respond() {
	for busy := true; busy; {
		g.m.lease = !g.noQuorum && g.m.st.IsLeader
		switch busy = len(g.env.asks) > 0; {
		case busy && g.noOracle:
			g.turn(g.take(0, 0, fault.New(fault.Unavailable, "no oracle")))
		case busy:
			g.grant(g.timestamp())
		case !g.noQuorum && g.m.st.Commit < g.m.st.LastIndex:
			busy = true
			g.commit()
		}
	}
}

func (g *leaseRig) submit(env []byte) *outcome {
	p, o := proposal(env)
	g.turn(p)
	g.respond()
	g.lastChange = g.now
	return o
}

// keepFor lets time pass, and fails if a lease ends.
func (g *leaseRig) keepFor(d time.Duration, when string) {
	g.t.Helper()
	for end := g.now.Add(d); g.now < end; {
		g.tick(min(100*time.Millisecond, end.Sub(g.now)))
		if g.respond(); g.r.Visible().KeyLeases != g.leases {
			g.t.Fatalf("%s, %d of %d leases are left %v after the last renewal", when, g.r.Visible().KeyLeases, g.leases,
				g.now.Sub(g.lastChange))
		}
	}
}

// endWithin lets time pass, and fails if a lease is left.
func (g *leaseRig) endWithin(d time.Duration, when string) {
	g.t.Helper()
	for end := g.now.Add(d); g.now < end; g.respond() {
		g.tick(100 * time.Millisecond)
	}
	if n := g.r.Visible().KeyLeases; n != 0 {
		g.t.Fatalf("%s, %d leases are left %v after the last renewal", when, n, g.now.Sub(g.lastChange))
	}
}

const (
	instant = 10 * time.Millisecond
	// margin is how long the manual says that a lease outlasts its TTL.
	margin = 1250 * time.Millisecond
)

func TestKeyLeasesExpireAfterTheirTTL(t *testing.T) {
	pool := admission.NewPool(1 << 30)
	g := newLeaseRig(t, 10_000, 10*time.Second, func(o *Options) { o.Watches = pool })
	g.keepFor(2*time.Second, "at first")
	if g.r.leader.expiry.probedAt != 0 {
		t.Error("the leader probes long before a lease expires")
	}
	g.keepFor(7*time.Second, "before the renewal")
	g.submit(g.batch(lease.Op{Kind: lease.Renew}))
	g.keepFor(10*time.Second+margin-instant, "after the renewal")
	g.endWithin(200*time.Millisecond, "after the TTL")
	if pool.Used() != 0 {
		t.Errorf("%d bytes of timers are left", pool.Used())
	}
}

// The worker ticks an idle chain only every ten seconds, so only the timer can be punctual.
func TestKeyLeasesExpireOnTimeInAnIdleChain(t *testing.T) {
	const sleep = 10 * time.Second
	for ttl := 8 * time.Second; ttl < 40*time.Second; ttl += 3 * time.Second {
		g := newLeaseRig(t, 1, ttl)
		g.m.st.Quiescent = true
		slept := false
		for g.r.Visible().KeyLeases > 0 && g.now.Sub(g.lastChange) < 2*ttl {
			pause := sleep
			if at := g.r.Wake(g.now); at != 0 {
				pause = min(pause, max(at.Sub(g.now), time.Millisecond))
			}
			slept = slept || pause == sleep && g.r.Quiescent()
			g.now = g.now.Add(pause)
			g.sameTime(pause == sleep)
			g.respond()
		}
		if late := g.now.Sub(g.lastChange) - ttl - margin; late < -instant || late > 200*time.Millisecond {
			t.Errorf("a lease of %v expired %v late", ttl, late)
		}
		if ttl > 2*sleep && !slept {
			t.Errorf("a lease of %v kept the replica awake throughout", ttl)
		}
	}
}

// The leader expires nothing until it has been able to accept renewals for 5 s.
func TestKeyLeasesSurviveOutages(t *testing.T) {
	for name, interrupt := range map[string]func(*leaseRig) (resume func()){
		"no oracle": func(g *leaseRig) func() {
			g.noOracle = true
			return func() { g.noOracle = false }
		},
		"no quorum": func(g *leaseRig) func() {
			g.noQuorum = true
			return func() { g.noQuorum = false }
		},
		"no leader": func(g *leaseRig) func() {
			g.m.follow(0, g.m.st.LastIndex)
			return g.serve
		},
		"backup hold": func(g *leaseRig) func() {
			g.turn(&Hold{Backup: 1, Duration: time.Hour, Done: func(base.Span, error) {}})
			return func() { g.r.leader.endHold(g.now) }
		},
		"paused process": func(g *leaseRig) func() {
			return func() { g.now = g.now.Add(time.Minute) }
		},
	} {
		t.Run(name, func(t *testing.T) {
			g := newLeaseRig(t, 10_000, 10*time.Second)
			g.keepFor(9*time.Second, "before the outage")
			resume := interrupt(g)
			if name != "paused process" {
				g.keepFor(time.Minute, "during the outage")
			}
			resume()
			g.keepFor(maxExpiryGrace-instant, "after the outage")
			g.endWithin(500*time.Millisecond, "5 s after the outage")
		})
	}
}

// A follower counts the TTL on its own clock, and keeps counting when it becomes the leader.
func TestKeyLeasesIgnoreClockJumpAndElection(t *testing.T) {
	g := newLeaseRig(t, 10_000, time.Minute)
	renewal := g.batch(lease.Op{Kind: lease.Renew})
	command.SetTimestamp(renewal, g.timestamp())
	g.m.follow(102, g.m.st.LastIndex, renewal)
	g.commit()
	g.keepFor(10*time.Second, "on the follower")
	g.jump = 8 * time.Hour
	g.timestamp()
	g.keepFor(10*time.Second, "after the jump")
	g.serve()
	g.keepFor(40*time.Second+margin-instant, "after the election")
	g.endWithin(200*time.Millisecond, "after the TTL")
}

func TestLateFollowerCountsTheTTLFromTheRenewal(t *testing.T) {
	for name, want := range map[string]time.Duration{"lag": 15 * time.Second, "clock jump": 0} {
		g := newLeaseRig(t, 1, time.Minute)
		renewal := g.batch(lease.Op{Kind: lease.Renew})
		command.SetTimestamp(renewal, g.timestamp())
		if g.now = g.now.Add(want); name == "clock jump" {
			g.jump = 8 * time.Hour
		}
		g.timestamp()
		g.m.follow(102, g.m.st.LastIndex, renewal)
		g.commit()
		g.turn(&LeaseAge{ID: 1, Done: func(age time.Duration, _ error) {
			if age.Round(100*time.Millisecond) != want {
				t.Errorf("after a %s, the last renewal was %v ago", name, age)
			}
		}})
	}
}

func TestKeyLeasesKeepTheirDeadlineAcrossRestart(t *testing.T) {
	g := newLeaseRig(t, 3, time.Minute)
	g.keepFor(20*time.Second, "before the restart")
	g.m.follow(0, g.m.st.LastIndex)
	o := g.r.opts
	o.State, o.Machine, g.env.anchorMS = g.r.state, g.m, 0
	g.r = New(o)
	g.keepFor(10*time.Second, "while the oracle's time is unknown")
	g.timestamp()
	g.serve()
	g.keepFor(30*time.Second+margin-instant, "after the restart")
	g.endWithin(300*time.Millisecond, "after the TTL")
}

func TestKeyLeasesKeepTheirTimersAcrossSplit(t *testing.T) {
	g := newLeaseRig(t, 3, time.Minute)
	g.keepFor(20*time.Second, "before the split")
	g.jump = 8 * time.Hour
	g.timestamp()
	g.submit(splitAt(lease.Key(2, 0)))
	o := g.r.opts
	o.State, o.Machine = g.env.split, g.m
	right := New(o)
	right.Deliver(g.now, g.env.inherited)
	right.Deliver(g.now, &LeaseAge{ID: 1, Done: func(age time.Duration, _ error) {
		if age.Round(instant) != 20*time.Second {
			t.Errorf("in the new range, the last renewal was %v ago", age)
		}
	}})
}

// The range still has a timer for the lease, and the backup holds the same renewal.
func TestKeyLeasesGetTheirFullTTLAfterRestore(t *testing.T) {
	g := newLeaseRig(t, 1, 40*time.Second)
	span, backup := descriptor(userRange).Span, g.timestamp()
	var records []byte
	lower, upper := keys.FamilySpan(keys.FamilyLease, span)
	g.must(g.eng.Scan(lower, upper, func(key, value []byte) error {
		records = command.AppendRecord(records, key, value)
		return nil
	}))
	g.keepFor(20*time.Second, "before the restore")
	restore := command.Restore{Name: g.timestamp(), Backup: backup, Until: backup}
	for _, l := range []command.Load{{Begins: true}, {Records: command.Pack(records)}, {Opens: true}} {
		l.Restore, l.Span = restore, span
		h := command.Header{Kind: command.KindLoad, SpanEpoch: 1, Time: g.timestamp()}
		g.m.push(base.EntryCommand, g.m.st.Term, encodeInternal(h, &l))
		g.commit()
	}
	g.keepFor(40*time.Second+margin-instant, "after the restore")
	g.endWithin(time.Second, "after the full TTL")
}

// The leader decides to expire a lease while a renewal is in the log, but not applied yet.
func TestRenewalBeforeExpiryInTheLogWins(t *testing.T) {
	g := newLeaseRig(t, 1, 10*time.Second)
	g.keepFor(10*time.Second+margin-instant, "before the expiry")
	p, o := proposal(g.batch(lease.Op{Kind: lease.Renew}))
	g.turn(p)
	g.grant(g.timestamp())
	last := g.m.st.LastIndex
	g.tick(pollInterval)
	g.respond()
	if g.m.st.LastIndex != last+1 || o.result.Leases[0].TTL != 10 {
		t.Fatalf("%d commands followed the renewal, whose result is %+v", g.m.st.LastIndex-last, o.result.Leases)
	}
	g.keepFor(10*time.Second+margin-instant, "after the renewal")
}

func TestLeaderPassesEndingLeasesToItsNode(t *testing.T) {
	g := newLeaseRig(t, 1, 2*time.Second)
	g.submit(g.batch(lease.Op{Kind: lease.Attach, Keys: [][]byte{key("far")}}))
	g.keepFor(2500*time.Millisecond+margin, "while the lease has keys")
	first := len(g.env.released)
	g.m.follow(0, g.m.st.LastIndex)
	g.serve()
	g.tick(instant)
	if first == 0 || len(g.env.released) == first || !slices.Equal(g.env.released[first], lease.Key(2, 1)) {
		t.Errorf("the first leader passed %d leases, and both passed %q", first, g.env.released)
	}
}

func TestFullMemoryRejectsOnlyNewKeyLeases(t *testing.T) {
	g := newLeaseRig(t, 10, time.Minute, func(o *Options) { o.Watches = admission.NewPool(10 * leaseTimerBytes) })
	if o := g.submit(g.batch(lease.Op{Kind: lease.Grant, TTL: 5})); o.kind() != fault.Busy {
		t.Errorf("a grant was %v", o)
	}
	if o := g.submit(g.batch(lease.Op{Kind: lease.Renew})); o.err != nil || o.result.Leases[0].TTL != 60 {
		t.Errorf("a renewal was %v", o)
	}
}
