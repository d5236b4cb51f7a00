package relay

import (
	"log/slog"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/test/simnet"
)

// cluster is a set of relays on a simulated network.
type cluster struct {
	*simnet.Network
	t         *testing.T
	clock     *clock.Manual
	ids       []base.NodeID
	nodes     map[base.NodeID]*node
	lateness  time.Duration // of all timers
	calls     uint64
	envelopes int
}

// node replies to every call, and checks that the calls of each sender arrive once and in order.
type node struct {
	*Relay
	c        *cluster
	timer    func()
	timerAt  clock.Mono
	lastCall map[base.NodeID]uint64
	replied  uint64 // the last of its own calls that got a reply
	reroutes int
}

type handler func(base.NodeID, []wire.Message)

func (h handler) Receive(from base.NodeID, msgs []wire.Message) { h(from, msgs) }

func newCluster(t *testing.T, nodes base.NodeID) *cluster {
	c := &cluster{t: t, clock: clock.NewManual(1), nodes: make(map[base.NodeID]*node)}
	c.Network = simnet.New(rand.NewPCG(1, 1), c.clock)
	c.SetDefault(simnet.Faults{Delay: time.Millisecond, Jitter: 5 * time.Millisecond})
	c.Trace(func(e simnet.TraceEvent) {
		if e.Kind == simnet.TraceSent && e.Message.Envelope != nil {
			c.envelopes++
		}
	})
	for id := range nodes {
		c.ids = append(c.ids, id+1)
		c.start(id + 1)
	}
	return c
}

func (c *cluster) start(id base.NodeID) {
	n := &node{c: c, lastCall: make(map[base.NodeID]uint64)}
	n.Relay = New(Options{
		Node: id, Clock: c.clock, Links: c.Attach(id, n), Handler: handler(n.handle),
		Nodes:    func() []base.NodeID { return c.ids },
		Rerouted: func(base.NodeID) { n.reroutes++ },
		After:    func(d time.Duration, f func()) { n.timer, n.timerAt = f, c.clock.Mono().Add(d+c.lateness) },
		Logger:   slog.New(slog.DiscardHandler),
	})
	c.nodes[id] = n
}

func (n *node) handle(from base.NodeID, msgs []wire.Message) {
	for _, m := range msgs {
		if m.Reply != nil {
			n.replied = m.Reply.ID
			continue
		}
		if m.Call.ID <= n.lastCall[from] {
			n.c.t.Fatalf("call %d of node %d arrived after call %d", m.Call.ID, from, n.lastCall[from])
		}
		n.lastCall[from] = m.Call.ID
		n.Send(from, transport.ClassCalls, wire.Message{Reply: &wire.Reply{ID: m.Call.ID}})
	}
}

const step = 50 * time.Millisecond

func (c *cluster) wait(d time.Duration) {
	for range d / step {
		c.DeliverUntil(c.clock.Mono().Add(step))
		for _, id := range c.ids {
			if n := c.nodes[id]; n.timer != nil && n.timerAt <= c.clock.Mono() {
				due := n.timer
				n.timer = nil
				due()
			}
		}
	}
}

// call makes calls for a while, and reports whether the last one got a reply.
func (c *cluster) call(from, to base.NodeID, d time.Duration) bool {
	for range d / step {
		c.calls++
		c.nodes[from].Send(to, transport.ClassCalls, wire.Message{Call: &wire.Call{ID: c.calls}})
		c.wait(step)
	}
	return c.nodes[from].replied == c.calls
}

// wantPath checks that calls from node 1 to node 2 work after a while, on the given path.
func (c *cluster) wantPath(via base.NodeID, within time.Duration) {
	c.t.Helper()
	if ok := c.call(1, 2, within); !ok || c.nodes[1].Via(2) != via || c.nodes[2].Via(1) != via {
		c.t.Fatalf("replies arrive: %t; the relays are %d and %d, want %d", ok, c.nodes[1].Via(2), c.nodes[2].Via(1), via)
	}
}

func TestRelayBypassesACutUntilItHeals(t *testing.T) {
	for _, cut := range [][2]base.NodeID{{1, 2}, {2, 1}} {
		c := newCluster(t, 3)
		c.Cut(cut[0], cut[1])
		c.wantPath(3, 1500*time.Millisecond)
		c.wantPath(3, time.Minute)
		if got := c.nodes[1].Detours(); !slices.Equal(got, []Detour{{2, 3}}) {
			t.Errorf("the detours are %v", got)
		}
		c.Heal()
		c.wantPath(0, 5*time.Second)
		if a, b := c.nodes[1].reroutes, c.nodes[2].reroutes; a != 2 || b != 2 {
			t.Errorf("the nodes have reported %d and %d changes", a, b)
		}
	}
}

func TestRelayIsReplacedWhenItFails(t *testing.T) {
	c := newCluster(t, 6)
	for _, from := range []base.NodeID{1, 4, 5} {
		c.Cut(from, 2)
	}
	c.wantPath(3, 2*time.Second)
	c.Down(3)
	c.wantPath(6, 2*time.Second)
}

func TestRestartedNodeLearnsThePath(t *testing.T) {
	for _, restarted := range []base.NodeID{1, 2} {
		c := newCluster(t, 3)
		c.Cut(1, 2)
		c.wantPath(3, 2*time.Second)
		c.start(restarted)
		c.wantPath(3, 2*time.Second)
		c.Heal()
		c.wantPath(0, 5*time.Second)
		c.start(restarted)
		c.wantPath(0, 2*step)
	}
}

func TestRelayKeepsTheOrderOfCalls(t *testing.T) {
	c, random := newCluster(t, 4), rand.New(rand.NewPCG(2, 2))
	for range 200 {
		c.Heal()
		for range 3 {
			delay := time.Duration(random.IntN(4000)) * time.Millisecond
			c.SetFaults(c.ids[random.IntN(4)], c.ids[random.IntN(4)], simnet.Faults{Delay: delay, Cut: delay < time.Second})
		}
		for range 40 {
			c.call(1, 2, step)
			c.call(2, 1, step)
		}
	}
	c.Heal()
	c.wantPath(0, 15*time.Second)
	if n := c.nodes[1].reroutes; n < 20 {
		t.Errorf("the path has changed only %d times", n)
	}
}

func TestDeadPeerCausesFewProbes(t *testing.T) {
	c := newCluster(t, 50)
	c.Down(2)
	c.call(1, 2, time.Minute)
	if n := c.nodes[1]; c.envelopes > 200 || n.reroutes > 0 || !slices.Equal(n.Unreachable(), []base.NodeID{2}) {
		t.Errorf("%d probes, %d changes, unreachable peers %v", c.envelopes, n.reroutes, n.Unreachable())
	}
	c.wait(time.Second)
	if c.nodes[1].timer != nil {
		t.Error("the node keeps checking a peer that it does not need")
	}
	c.start(2)
	c.wantPath(0, step)
	if got := c.nodes[1].Unreachable(); got != nil {
		t.Errorf("the peers %v are still unreachable", got)
	}
}

func TestRelaySendsNoEnvelopeUnlessNeeded(t *testing.T) {
	c := newCluster(t, 3)
	c.wantPath(0, 10*time.Second)
	c.wait(10 * time.Second)
	if c.envelopes > 0 {
		t.Errorf("the nodes have sent %d envelopes", c.envelopes)
	}
}

func TestOverloadDoesNotLookLikeABrokenLink(t *testing.T) {
	for _, overload := range []func(*cluster){
		func(c *cluster) { c.lateness = step },
		func(c *cluster) { c.SetDefault(simnet.Faults{Delay: 200 * time.Millisecond}) },
	} {
		c := newCluster(t, 3)
		overload(c)
		c.SetFaults(1, 2, simnet.Faults{Delay: 2500 * time.Millisecond})
		c.call(1, 2, 10*time.Second)
		if c.nodes[1].reroutes > 0 {
			t.Error("the path has changed")
		}
		c.Cut(1, 2)
		c.call(1, 2, 12*time.Second)
		if c.nodes[1].Via(2) != 3 {
			t.Error("the overload hides a cut")
		}
	}
}
