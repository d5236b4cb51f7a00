package simtest

import (
	"context"
	"flag"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// In liveness mode, the faults of one node never heal, and the other nodes must serve anyway.

var livenessSeeds = flag.Int("liveness", 1, "how many seeds run each lasting fault")

const (
	// recoveryBound is the time after a fault from which all requests must succeed.
	recoveryBound = 10 * time.Second
	// requestTimeout is the router's default.
	requestTimeout = 5 * time.Second
)

// lasting is a cluster with a fault that stays.
type lasting struct {
	*sleeper
	victim   *node
	requests int
}

// lastingFaults are the faults that the guarantee covers.
var lastingFaults = []struct {
	name   string
	inject func(*lasting)
}{
	{"freeze", func(l *lasting) { l.victim.pause(time.Hour) }},
	{"isolation", func(l *lasting) { l.cutLinks(l.victim, l.others()...) }},
	{"deaf", func(l *lasting) {
		for _, n := range l.others() {
			l.cut(n.id, l.victim.id)
		}
	}},
	{"mute", func(l *lasting) {
		for _, n := range l.others() {
			l.cut(l.victim.id, n.id)
		}
	}},
	{"link", func(l *lasting) { l.cutLinks(l.victim, l.others()[0]) }},
	{"half-link", func(l *lasting) { l.cut(l.victim.id, l.others()[0].id) }},
	{"other-link", func(l *lasting) { l.cutLinks(l.victim, l.others()[1]) }},
	{"half-of-links", func(l *lasting) { l.cutLinks(l.victim, l.others()[:len(l.nodes)/2]...) }},
	{"all-links-but-one", func(l *lasting) { l.cutLinks(l.victim, l.others()[:len(l.nodes)-2]...) }},
	{"cold-link", func(l *lasting) {
		l.cutLinks(l.victim, l.others()[0])
		l.restartAll()
	}},
	{"stalled-disk", func(l *lasting) { l.victim.slow = time.Hour }},
	{"slow-disk", func(l *lasting) { l.victim.slow = l.between(600*time.Millisecond, 4*time.Second) }},
	{"cold-disk", func(l *lasting) {
		l.restartAll()
		l.victim.slow = time.Hour
	}},
	{"blocked-workers", func(l *lasting) { l.victim.blocked = true }},
}

func startLasting(t *testing.T, cfg Config) *lasting {
	cfg.Sleeps, cfg.Liveness = true, true
	l := &lasting{sleeper: &sleeper{World: startForSchedules(t, cfg), t: t}}
	l.runFor(12 * time.Second) // placement balances the new cluster
	return l
}

// others returns all nodes but the victim. The leaders of the system range and of the keys come
// first.
func (l *lasting) others() (list []*node) {
	for _, n := range append([]*node{l.orderer(base.SystemRange), l.orderer(base.DefaultRange)}, l.nodes...) {
		if n != nil && n != l.victim && !slices.Contains(list, n) {
			list = append(list, n)
		}
	}
	return list
}

func (l *lasting) cutLinks(from *node, to ...*node) {
	for _, n := range to {
		l.cut(from.id, n.id)
		l.cut(n.id, from.id)
	}
}

func (l *lasting) restartAll() {
	for _, n := range l.nodes {
		n.crash(all)
	}
	for _, n := range l.nodes {
		n.start()
	}
}

// send starts a request in a node, and gives it an unused key and request ID.
func (l *lasting) send(
	n *node, name string, mustSucceed bool, begin func(key []byte, by base.RequestAttempt, done func(error)),
) {
	l.requests++
	key := logical(fmt.Sprint("liveness/", l.requests))
	id := base.RequestID{Client: uint64(l.requests), Number: base.RequestNumberAt(l.trueMS() - 1000)}
	inside(l.World, n, requestTimeout+time.Second, func(answer func(bool, error)) {
		begin(key, base.RequestAttempt{Request: id}, func(err error) { answer(true, err) })
	}, func(_ bool, err error) {
		if err != nil && mustSucceed {
			l.violated("a %s through %v failed with %v: %v", name, n, fault.KindOf(err), err)
		}
	})
}

// request sends a put, a get and a transaction over two ranges through a node.
func (l *lasting) request(n *node, mustSucceed bool) {
	l.send(n, "put", mustSucceed, func(key []byte, by base.RequestAttempt, done func(error)) {
		put := mvcc.OneOp(mvcc.Op{Kind: mvcc.OpPut, Span: base.PointSpan(key)})
		n.store.Timestamps().FetchTimestamps(1, func(base.Timestamp, error) { // a router needs the time
			n.router.BeginTxn(context.Background(), requestTimeout, by, put,
				func(_ *mvcc.TxnResult, _ base.Timestamp, err error) { done(err) })
		})
	})
	l.send(n, "get", mustSucceed, func(key []byte, _ base.RequestAttempt, done func(error)) {
		get := wire.ReadRequest{Newest: true, Reads: []wire.Read{{Span: base.PointSpan(key)}}}
		n.router.BeginRead(context.Background(), requestTimeout, get, func(_ wire.ReadReply, err error) { done(err) })
	})
	l.send(n, "transaction", mustSucceed, func(key []byte, by base.RequestAttempt, done func(error)) {
		job := timeline.Item{Partition: partition(base.Partition(l.rng.IntN(partitions))), Publish: &timeline.NewEvent{}}
		n.txns.Begin(requestTimeout, by, &mvcc.Update{Writes: []mvcc.Write{{Key: key}}}, []timeline.Item{job},
			func(_ base.Timestamp, err error) { done(err) })
	})
}

// serve sends requests through all nodes but the victim, once per second.
func (l *lasting) serve(d time.Duration, mustSucceed bool) {
	for range d / time.Second {
		for _, n := range l.others() {
			l.request(n, mustSucceed)
		}
		l.runFor(time.Second)
	}
}

// requireFired checks that each range of the topic has passed a due time, on a healthy node.
func (l *lasting) requireFired(dueMS int64) {
	for _, d := range l.ranges {
		if d.Topic == topic && !slices.ContainsFunc(l.others(), func(n *node) bool {
			v := n.store.Replica(d.Range)
			return v != nil && v.Clock.Millis() >= dueMS
		}) {
			l.violated("the event in range %d has not fired", d.Range)
		}
	}
}

// endure injects a fault, and checks the guarantee. An idle cluster gets no request before the
// bound.
func (l *lasting) endure(inject func(*lasting), idle bool) {
	const leadTime = 5 * time.Second
	dueMS := l.trueMS() + (leadTime + 2*time.Second).Milliseconds()
	l.publish(dueMS)
	pass := func(d time.Duration) { l.serve(d, false) }
	if idle {
		pass = l.runFor
	}
	pass(leadTime)
	elections := l.count.Leaders
	l.tracef("nemesis: the lasting fault strikes %v", l.victim)
	inject(l)
	pass(recoveryBound)
	l.requireFired(dueMS)
	l.serve(25*time.Second, true)
	l.runFor(requestTimeout + time.Second)
	// A range may replace its leader, and placement may then balance the leaders.
	if n := l.count.Leaders - elections; n > 2*len(l.ranges)+1 {
		l.violated("%d ranges have held %d elections", len(l.ranges), n)
	}
	requireNoViolation(l.t, l.World)
}

// The seed selects the size of the cluster, the protocol, the victim's role and whether the cluster
// is idle, so 24 consecutive seeds cover all combinations.
func TestLivenessUnderLastingFaults(t *testing.T) {
	tier.Slow(t)
	tier.ReplayOnFailure(t)
	for i, f := range lastingFaults {
		for seed := *first; seed < *first+uint64(*livenessSeeds); seed++ {
			variant := seed + uint64(i)
			cfg := Config{
				Seed: seed, Nodes: 3 + 2*int(variant/4%2),
				Protocol: [...]base.Protocol{base.ProtocolRaft, base.ProtocolChain}[variant%2],
			}
			role, idle := [...]string{"system", "leader", "follower"}[variant%3], variant/2%2 == 1
			name := fmt.Sprintf("%s/seed=%d,%v,nodes=%d,%s,idle=%t", f.name, seed, cfg.Protocol, cfg.Nodes, role, idle)
			t.Run(name, func(t *testing.T) {
				l := startLasting(t, cfg)
				l.victim = l.withRole(role)
				l.endure(f.inject, idle)
			})
		}
	}
}

func (l *lasting) withRole(role string) *node {
	leader := l.orderer(base.DefaultRange)
	switch role {
	case "system":
		return l.orderer(base.SystemRange)
	case "leader":
		return leader
	}
	followers := slices.DeleteFunc(l.nodesOf(base.DefaultRange), func(id base.NodeID) bool { return id == leader.id })
	return l.node(followers[l.rng.IntN(len(followers))])
}

// No node is a better leader than another, and an election would not finish on such disks.
func TestLeadersStayIfAllDisksAreSlow(t *testing.T) {
	for i, delay := range []time.Duration{300 * time.Millisecond, 600 * time.Millisecond, 3 * time.Second, time.Hour} {
		l := startLasting(t, Config{Seed: *first + uint64(i), Nodes: 3 + 2*(i%2), Protocol: base.ProtocolRaft})
		l.serve(2*time.Second, true)
		elections := l.count.Leaders
		for _, n := range l.others() { // the leaders' disks slow down first
			n.slow = l.between(delay, delay*3/2)
			l.request(n, false)
			l.runFor(20 * time.Millisecond)
		}
		l.serve(15*time.Second, false)
		for _, n := range l.nodes {
			n.diskGoesOn()
		}
		l.runFor(3 * time.Second)
		if l.count.Leaders > elections {
			l.violated("fsyncs of %v have caused %d elections", delay, l.count.Leaders-elections)
		}
		requireNoViolation(t, l.World)
	}
}

// Each fsync is shorter than the election timeout, but a write waits for two of them.
func TestDiskThatAloneStaysSlowIsPutOnProbation(t *testing.T) {
	l := startLasting(t, Config{Seed: 1, Nodes: 3, Protocol: base.ProtocolRaft})
	n := l.orderer(base.DefaultRange)
	n.slow = 400 * time.Millisecond
	for range 50 {
		l.request(n, false)
		l.runFor(100 * time.Millisecond)
	}
	if !n.store.DiskHealth().OnProbation {
		t.Error("the node is not on probation")
	}
}

func TestProbationGrowsWithEachStall(t *testing.T) {
	l := startLasting(t, Config{Seed: 1, Nodes: 3, Protocol: base.ProtocolRaft})
	n := l.orderer(base.SystemRange)
	own, _ := l.ranges[0].ReplicaOn(n.id)
	for _, want := range []time.Duration{10 * time.Second, 20 * time.Second, 40 * time.Second} {
		leader := l.orderer(base.SystemRange)
		leader.deliver(func() { leader.store.TransferLeadership(base.SystemRange, own.Replica) })
		l.runFor(2 * time.Second)
		n.slow = time.Hour
		l.serve(4*time.Second, false)
		n.diskGoesOn()
		l.runFor(want - time.Second)
		for _, v := range n.store.Replicas() {
			if v.IsLeader {
				t.Errorf("%v leads range %d during a probation of %v", n, v.Descriptor.Range, want)
			}
		}
		l.runFor(4 * time.Second)
		if n.store.DiskHealth().OnProbation {
			t.Errorf("the probation has not ended after %v", want)
		}
	}
	requireNoViolation(t, l.World)
}

// sleepingLeader returns a node that leads a range of the topic, but not the system range or the
// keys.
func sleepingLeader(t *testing.T) (*lasting, base.RangeDescriptor) {
	l := startLasting(t, Config{Seed: 1, Nodes: 3, Protocol: base.ProtocolRaft})
	l.awaitSleep()
	for _, d := range l.ranges[2:] {
		l.victim = l.orderer(d.Range)
		if l.victim != l.orderer(base.SystemRange) && l.victim != l.orderer(base.DefaultRange) {
			l.affected = []*node{l.victim}
			return l, d
		}
	}
	t.Fatal("no node leads only the topic")
	return nil, base.RangeDescriptor{}
}

// The entries of another range use up the node's memory, so its own leader can append nothing.
func TestSleepingLeaderHandsOverWhenItsLogIsBackedUp(t *testing.T) {
	l, d := sleepingLeader(t)
	l.victim.slow = time.Hour
	for size := l.unsaved / 4; size > 0; size = size * 9 / 10 {
		put := mvcc.Op{Kind: mvcc.OpPut, Span: base.PointSpan(logical("filler")), Value: make([]byte, size)}
		l.propose(make(leaders), put.Span.Start, command.Header{Kind: command.KindTxn}, mvcc.OneOp(put), time.Second,
			func(*command.Result, error) {})
		l.runFor(50 * time.Millisecond)
	}
	if !l.victim.store.Replica(d.Range).Asleep {
		t.Error("the stall has woken a range that is not needed")
	}
	l.refresh(l.victim, d.Range)
	l.runFor(200 * time.Millisecond)
	l.requireLeader(&d, "right after a request")
}

// Otherwise a scan would wait for one election after the other.
func TestPlacementWakesTheRangesOfABlockedLeader(t *testing.T) {
	l, d := sleepingLeader(t)
	l.victim.blocked = true
	l.runFor(recoveryBound)
	l.requireLeader(&d, "although its leader is blocked")
	before := l.dataMessages
	l.runFor(10 * time.Second)
	if l.dataMessages > before {
		t.Error("the ranges have not gone back to sleep")
	}
}

// The node has no replica from which it could learn that the cluster can relay.
func TestNewNodeReachesPlacementThroughARelay(t *testing.T) {
	l := startLasting(t, Config{Seed: 1, Nodes: 3, Protocol: base.ProtocolRaft})
	n := newNode(l.World, 4)
	l.cutLinks(n, l.orderer(base.SystemRange))
	l.order(&wire.PlacementRequest{Register: new(n.descriptor())}, func(*wire.PlacementReply, error) {
		l.nodes = append(l.nodes, n)
		n.start()
	})
	l.runFor(recoveryBound)
	l.request(n, true)
	l.runFor(requestTimeout + time.Second)
	requireNoViolation(t, l.World)
}

// Its heartbeats still arrive, but placement must replace it like a dead node.
func TestNodeThatReceivesNothingCountsAsDead(t *testing.T) {
	l, _ := sleepingLeader(t)
	for _, n := range l.others() {
		l.cut(n.id, l.victim.id)
	}
	l.runFor(recoveryBound)
	for range 20 {
		if !l.others()[0].store.Silent(l.victim.id) {
			t.Fatalf("%v counts as alive", l.victim)
		}
		l.runFor(time.Second)
	}
}
