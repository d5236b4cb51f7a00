package simtest

import (
	"flag"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var sleepSeeds = flag.Int("sleeps", 3, "how many seeds let ranges sleep through faults")

// sleeper is a cluster without clients, whose ranges sleep.
type sleeper struct {
	*World
	t        *testing.T
	affected []*node // the nodes that the current fault keeps from leading
}

func startSleeper(t *testing.T, seed uint64) *sleeper {
	cfg := Config{Seed: seed, Nodes: 5, Protocol: base.ProtocolRaft, Sleeps: true}
	s := &sleeper{World: startForSchedules(t, cfg), t: t}
	s.runFor(10 * time.Second) // placement balances the new cluster
	s.awaitSleep()
	return s
}

// awaitSleep waits until all ranges but the system range sleep, and their replicas are level.
func (s *sleeper) awaitSleep() {
	s.t.Helper()
	awake := func(n *node) bool {
		return !n.up || slices.ContainsFunc(n.store.Replicas(), func(v *replica.Visible) bool {
			return v.Asleep == (v.Descriptor.Range == base.SystemRange)
		})
	}
	for quiet := false; !quiet && len(s.broken) == 0; {
		s.await(func() bool { return !slices.ContainsFunc(s.nodes, awake) && s.level() }, s.describe)
		s.runFor(time.Second) // placement may have moves or transfers left
		quiet = !slices.ContainsFunc(s.nodes, awake)
	}
	requireNoViolation(s.t, s.World)
}

func (s *sleeper) describe() string {
	text := "some replicas are awake, or lag behind:"
	for _, n := range s.nodes {
		if n.up {
			for _, v := range n.store.Replicas() {
				text += fmt.Sprintf("\n%v: range %d, leader %d, asleep %t, applied %d of %d",
					n, v.Descriptor.Range, v.Leader, v.Asleep, v.Applied.Index, v.Last)
			}
		}
	}
	return text
}

// publish adds an event to each range of the topic.
func (s *sleeper) publish(dueMS int64) {
	pending := 0
	for p := base.Partition(0); p < partitions; p += partsPerRange {
		pending++
		batch := timeline.Batch{Partition: partition(p), Events: []timeline.NewEvent{{DueMS: dueMS}}}
		s.propose(make(leaders), keys.Partition(batch.Partition), command.Header{Kind: command.KindPublish},
			&timeline.Publish{Batches: []timeline.Batch{batch}}, 10*time.Second, func(_ *command.Result, err error) {
				if pending--; err != nil {
					s.violated("cannot publish: %v", err)
				}
			})
	}
	s.await(func() bool { return pending == 0 }, func() string { return "a publish has no result" })
}

// grantLease grants a key lease and lets it expire.
func (s *sleeper) grantLease(id int64, ttl time.Duration) {
	granted := false
	var grant func()
	grant = func() {
		op := lease.Op{Kind: lease.Grant, Lease: lease.Key(base.DefaultKeyspace, id), TTL: int64(ttl / time.Second)}
		(&leaseClient{w: s.World}).change(op, func(_ lease.Result, _ base.Timestamp, err error) {
			if granted = err == nil; !granted {
				s.after(s.backoff(), grant)
			}
		})
	}
	grant()
	s.await(func() bool { return granted }, func() string { return "the lease was not granted" })
}

// strike injects a fault at the leader of a range, and sometimes also freezes placement.
func (s *sleeper) strike(d *base.RangeDescriptor) {
	n, system := s.orderer(d.Range), s.orderer(base.SystemRange)
	s.affected = []*node{n}
	switch kind := s.rng.IntN(5); kind {
	case 0:
		n.crash(s.partly)
	case 1:
		n.crash(all)
		s.after(s.between(time.Millisecond, 200*time.Millisecond), n.start)
		s.affected = nil
	case 2:
		n.pause(time.Hour)
	default:
		s.tracef("nemesis: %v is cut off from the other members of range %d, in direction %d", n, d.Range, kind)
		for _, other := range s.nodesOf(d.Range) {
			if kind == 3 {
				s.cut(n.id, other)
			} else {
				s.cut(other, n.id)
			}
		}
	}
	if _, member := d.ReplicaOn(system.id); !member && s.chance(0.5) {
		system.pause(time.Hour)
		s.affected = append(s.affected, system)
	}
}

// requireLeader checks that a node that the fault has spared leads a range.
func (s *sleeper) requireLeader(d *base.RangeDescriptor, when string) {
	s.t.Helper()
	if !slices.ContainsFunc(s.nodes, func(n *node) bool {
		if !n.up || slices.Contains(s.affected, n) {
			return false
		}
		v := n.store.Replica(d.Range)
		return v != nil && v.Serving
	}) {
		s.violated("range %d has no leader %s", d.Range, when)
	}
	requireNoViolation(s.t, s.World)
}

func (s *sleeper) heal() {
	s.healNetwork()
	s.partition(nil)
	for _, n := range s.nodes {
		n.resume()
		n.start()
	}
	s.affected = nil
}

// clocks returns the lowest and the highest clock of the topic's replicas.
func (s *sleeper) clocks() (lowMS, highMS int64) {
	var list []int64
	for _, n := range s.nodes {
		for i := 0; n.up && i < len(s.ranges); i++ {
			if v := n.store.Replica(s.ranges[i].Range); v != nil && s.ranges[i].Topic == topic {
				list = append(list, v.Clock.Millis())
			}
		}
	}
	return slices.Min(list), slices.Max(list)
}

// No request follows the fault. The range whose leader it hits has an event or a key lease that is
// about to fall due.
func TestSleepingRangesWakeForTheirDuties(t *testing.T) {
	tier.ReplayOnFailure(t)
	for i := range uint64(*sleepSeeds) {
		t.Run(fmt.Sprintf("seed=%d", *first+i), func(t *testing.T) {
			s := startSleeper(t, *first+i)
			for round := range int64(6) {
				const wait = 25 * time.Second
				due, dueMS := s.mono().Add(wait), s.trueMS()+wait.Milliseconds()
				s.publish(dueMS)
				s.grantLease(round+1, wait)
				s.awaitSleep()
				s.runFor(s.between(0, max(due.Sub(s.mono())-time.Second, 1)))
				d := s.ranges[1+s.rng.IntN(len(s.ranges)-1)]
				s.strike(&d)
				s.runFor(due.Sub(s.mono()) - driftMargin - replica.MaxLeadMS*time.Millisecond)
				if _, highMS := s.clocks(); highMS >= dueMS {
					s.violated("an event has fired early")
				}
				s.runFor(due.Sub(s.mono()) + 5*time.Second)
				s.requireLeader(&d, "5 s after its duty")
				s.heal()
				s.await(func() bool {
					lowMS, _ := s.clocks()
					n := s.orderer(base.DefaultRange)
					return lowMS >= dueMS && n != nil && n.store.Replica(base.DefaultRange).KeyLeases == 0
				}, func() string { return "an event has not fired, or a lease has not expired" })
				s.awaitSleep()
			}
		})
	}
}

// A sleeping leader computes its timer only once. Its clock loses more than a second until then.
func TestLongTimerOfASleepingRangeDoesNotDrift(t *testing.T) {
	tier.Slow(t)
	s := startSleeper(t, 1)
	for _, n := range s.nodes {
		n.crash(all)
		n.clock.ppm = -900
		n.start()
	}
	s.awaitSleep()
	const wait = 25 * time.Minute
	due, dueMS := s.mono().Add(wait), s.trueMS()+wait.Milliseconds()
	s.publish(dueMS)
	s.runFor(due.Sub(s.mono()) - driftMargin - replica.MaxLeadMS*time.Millisecond)
	if _, highMS := s.clocks(); highMS >= dueMS {
		t.Error("an event has fired early")
	}
	s.runFor(due.Sub(s.mono()) + driftMargin)
	if lowMS, _ := s.clocks(); lowMS < dueMS {
		t.Error("an event is late")
	}
	requireNoViolation(t, s.World)
}

// A push group or a move needs a leader, although the range has no duty.
func TestPlacementWakesRangesWithoutALeader(t *testing.T) {
	for seed := range uint64(4) {
		s := startSleeper(t, seed+1)
		d := s.owner(keys.Partition(partition(0)))
		n := s.orderer(d.Range)
		n.pause(time.Hour)
		s.affected = []*node{n}
		s.runFor(12 * time.Second) // the node may have led the system range too
		s.requireLeader(&d, "after its node has fallen silent")
		s.runFor(5 * time.Second)
		s.heal()
		s.awaitSleep() // the deposed leader has caught up
	}
}

func TestRequestWakesTheFollowersOfASilentLeader(t *testing.T) {
	s := startSleeper(t, 1)
	d := s.owner(keys.Partition(partition(0)))
	n := s.orderer(d.Range)
	for _, other := range s.nodesOf(d.Range) { // placement may still hear from the leader
		s.repl.Cut(n.id, other)
		s.repl.Cut(other, n.id)
	}
	s.affected = []*node{n}
	follower := d.Replicas[slices.IndexFunc(d.Replicas, func(r base.ReplicaDescriptor) bool { return r.Node != n.id })]
	s.refresh(s.node(follower.Node), d.Range)
	s.runFor(5 * time.Second)
	s.requireLeader(&d, "after a request")
}

// A sleeping follower knows a leader that may have failed long ago.
func TestSleepingFollowerDoesNotRedirectToASilentLeader(t *testing.T) {
	s := startSleeper(t, 1)
	var d base.RangeDescriptor
	system := s.orderer(base.SystemRange)
	for _, d = range s.ranges[1:] {
		if s.orderer(d.Range) != system {
			break
		}
	}
	leader := s.orderer(d.Range)
	follower := s.node(d.Replicas[slices.IndexFunc(d.Replicas, func(r base.ReplicaDescriptor) bool {
		return r.Node != leader.id
	})].Node)
	leader.pause(time.Hour)
	s.affected = []*node{leader}
	s.await(func() bool { return follower.store.Silent(leader.id) }, func() string { return "no node is silent" })
	env, err := command.Encode(command.Header{Kind: command.KindSettle, SpanEpoch: d.SpanEpoch}, &timeline.Settle{})
	if err != nil {
		t.Fatal(err)
	}
	var got error
	follower.deliver(func() {
		follower.store.Propose(follower.id, d.Range, env, follower.store.Clock().Mono().Add(time.Second),
			func(_ command.Result, err error) { got = err })
	})
	if s.runFor(100 * time.Millisecond); fault.KindOf(got) != fault.NotLeader || fault.As(got).Leader != 0 {
		t.Errorf("the follower responded with %v", got)
	}
}

// refresh sends the refresh of a subscriber's session to a replica.
func (s *sleeper) refresh(n *node, r base.RangeID) {
	n.deliver(func() {
		n.store.Submit(r, &replica.SessionOpen{
			Request: wire.SessionOpen{Refresh: true}, Done: func(wire.SessionOpened, error) {},
		})
	})
}

// Refreshes do not wake a leader. One that is cut off must still step down, so that its subscribers
// move to its successor.
func TestSleepingLeaderIsSilentUnlessItIsCutOff(t *testing.T) {
	s := startSleeper(t, 1)
	d := s.owner(keys.Partition(partition(0)))
	n := s.orderer(d.Range)
	refreshFor := func(seconds int) {
		for range seconds {
			s.refresh(n, d.Range)
			s.runFor(time.Second)
		}
	}
	before := s.dataMessages
	if refreshFor(60); s.dataMessages > before {
		t.Errorf("the sleeping ranges have sent %d messages", s.dataMessages-before)
	}
	s.partition([]base.NodeID{n.id})
	if refreshFor(7); n.store.Replica(d.Range).IsLeader {
		t.Error("the leader has not stepped down")
	}
	requireNoViolation(t, s.World)
}
