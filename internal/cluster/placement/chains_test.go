package placement

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// A chain whose replicas have all restarted resumes with all of them. A replica that blocks its
// neighbour is sent a fence request, and is evicted once its node's lease has expired.
func TestChains(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &swallow{}
		p := leadOver(t, w)
		for _, peer := range []string{"b:1", "c:1"} {
			if _, err := p.do(&wire.PlacementRequest{
				Register: &base.NodeDescriptor{Peer: peer, Address: peer + "0", Instance: 7},
			}); err != nil {
				t.Fatal(err)
			}
		}
		changes := make(chan observe.Cause, 100)
		in(p, func() bool {
			p.opts.Observe = observe.Join(observe.Listener{ChainChanged: func(c observe.Cause) { changes <- c }})
			return true
		})
		const id = 3
		reports := make(map[base.NodeID]allocator.Replica)
		hear := func() (leases int) {
			for n := base.NodeID(1); n <= 3; n++ {
				h := &wire.Heartbeat{Full: true}
				if r, ok := reports[n]; ok {
					r.Range = id
					h.Replicas = []allocator.Replica{r}
				}
				r, answer := heartbeatRequest(t)
				node := &catalogue.Node{NodeDescriptor: base.NodeDescriptor{Node: n, Instance: 7}, Level: command.Level}
				p.box.post(func() { p.term.chains.lease(r, node, p.term.applyReport(n, h)) })
				if reply := <-answer; reply.Lease {
					leases++
				}
			}
			return leases
		}
		record := func() base.RangeDescriptor {
			return in(p, func() base.RangeDescriptor {
				if d := p.term.view.Catalogue.Range(id); d != nil {
					return *d
				}
				return base.RangeDescriptor{}
			})
		}
		hear()
		created := p.doFor(20*time.Second, &wire.PlacementRequest{
			CreateKeyspace: &wire.CreateKeyspace{Name: "k", Protocol: base.ProtocolChain, Replicas: 3},
		})
		poll.True(t, "a record", func() bool { return record().ConfigEpoch == base.FirstEpoch })
		chain := record().Replicas
		for _, r := range chain {
			reports[r.Node] = allocator.Replica{Replica: r.Replica, ConfigEpoch: base.FirstEpoch} // they have restarted
		}
		poll.True(t, "a record in which they take part again", func() bool {
			return hear() == 0 && record().ConfigEpoch == base.FirstEpoch+1
		})
		if d := record(); d.Term != base.FirstEpoch+1 || d.Replicas[2].Role != base.RoleServing {
			t.Errorf("%+v", d)
		}
		poll.True(t, "the record at its nodes", func() bool {
			n := 0
			for _, c := range w.calls(wire.MethodReplicaCreate) {
				var m wire.ReplicaCreate
				if err := wire.Decode(c.call.Body, &m); err == nil && m.Descriptor.ConfigEpoch == base.FirstEpoch+1 {
					n++
				}
			}
			return n == 2 // and its own, which needs no message
		})
		for _, r := range chain {
			reports[r.Node] = allocator.Replica{
				Replica: r.Replica, ConfigEpoch: base.FirstEpoch + 1, Active: true, Effective: true,
			}
		}
		if n := hear(); n != 3 {
			t.Errorf("%d nodes get leases", n)
		}
		order := []base.NodeID{chain[1].Node, chain[0].Node, chain[2].Node}
		poll.True(t, "another order", func() bool {
			hear()
			reply, err := p.do(&wire.PlacementRequest{
				ChainOrder: &allocator.ChainOrder{Range: id, Do: allocator.ReorderChain, Nodes: order},
			})
			return err == nil && reply.Chains[0].Epoch == base.FirstEpoch+2 &&
				reply.Chains[0].Members[0].Node == order[0]
		})
		if _, err := p.do(&wire.PlacementRequest{
			ChainOrder: &allocator.ChainOrder{Range: id, Do: allocator.ReorderChain, Nodes: order[:2]},
		}); fault.KindOf(err) != fault.Invalid {
			t.Errorf("an order without the tail: %v", err)
		}
		for n, r := range reports {
			r.ConfigEpoch++
			reports[n] = r
		}
		last := chain[len(chain)-1]
		if last.Node == 1 {
			last = chain[len(chain)-2]
		}
		for _, r := range chain {
			if r.Node != last.Node {
				blames := reports[r.Node]
				blames.WaitsFor, blames.WaitedMS = last.Replica, 2000
				reports[r.Node] = blames
			}
		}
		poll.True(t, "a question to the one that holds up others", func() bool {
			hear()
			asked := w.calls(wire.MethodFence)
			return len(asked) > 0 && asked[0].to == last.Node
		})
		poll.True(t, "a record without it, although it reports and does not answer", func() bool {
			hear()
			d := record()
			return d.ConfigEpoch == base.FirstEpoch+3 && d.Replicas[2].Replica == last.Replica &&
				d.Replicas[2].Role == base.RoleOut
		})
		if _, err := created(); err != nil {
			t.Error(err)
		}
		for _, want := range []observe.Cause{observe.Restarted, observe.Command, observe.Failing} {
			if got := <-changes; got != want {
				t.Errorf("a change because of %v counts as %v", want, got)
			}
		}
	})
}

// While a range's next record is being written, no other change of the range starts. Otherwise its
// log might be sealed before the record arrives.
func TestOneChangeAtATime(t *testing.T) {
	p := leadOver(t, &swallow{})
	p.doFor(20*time.Second, &wire.PlacementRequest{
		CreateKeyspace: &wire.CreateKeyspace{Name: "k", Protocol: base.ProtocolChain, Replicas: 1},
	})
	poll.True(t, "a record", func() bool { return in(p, func() bool { return p.term.view.Catalogue.Range(3) != nil }) })
	written := make(chan error, 1)
	free := in(p, func() bool {
		d := p.term.view.Catalogue.Range(3)
		next := replication.ConfigurationOf(d)
		next.Epoch++
		step := allocator.ChainStep{
			Range: d.Range, Chain: &allocator.Chain{Epoch: d.ConfigEpoch},
			Decision: allocator.Decision{Record: &next, Reason: "a test"},
		}
		c := &p.term.chains
		c.begin(step)
		c.write([]allocator.ChainStep{step}, func(err error) { written <- err })
		return !p.term.changing[d.Range]
	})
	if free {
		t.Error("another change may begin")
	}
	if err := <-written; err != nil {
		t.Error(err)
	}
	if in(p, func() bool { return p.term.changing[3] }) {
		t.Error("no other change can follow")
	}
}

// A planning pass runs as soon as a node counts as dead, and early if requests are waiting for it.
func TestPlannerRunsEarlyForWaitingRequests(t *testing.T) {
	p := lead(t)
	due := in(p, func() clock.Mono {
		term := p.term
		dies := p.now.Add(planInterval / 2)
		term.view.Nodes[1].LastHeard = dies.Add(-p.opts.DeadAfter)
		term.planner.due = p.now
		term.tick()
		if term.planner.due != dies+1 {
			t.Errorf("placement looks %v after it notices a death", term.planner.due.Sub(dies))
		}
		term.planner.scheduleAt(p.now)
		if term.planner.due != p.now.Add(minPlanInterval) {
			t.Errorf("placement looks %v after it was asked to", term.planner.due.Sub(p.now))
		}
		return term.planner.due
	})
	poll.True(t, "a look", func() bool { return in(p, func() bool { return p.term.planner.last >= due }) })
}

func TestLeaseIsGrantedWithItsExceptions(t *testing.T) {
	p := lead(t)
	for _, except := range [][]base.RangeID{{9}, nil} {
		r, answer := heartbeatRequest(t)
		node := &catalogue.Node{NodeDescriptor: base.NodeDescriptor{Node: 1, Instance: 7}}
		p.box.post(func() {
			p.term.view.Report(1, true, []allocator.Replica{{Range: 9, Replica: 1, Active: true, ConfigEpoch: 1}}, nil)
			p.term.chains.lease(r, node, &wire.HeartbeatReply{Except: except})
		})
		if reply := <-answer; !reply.Lease || !slices.Equal(reply.Except, except) {
			t.Errorf("with the exceptions %v: lease %v, exceptions %v", except, reply.Lease, reply.Except)
		}
	}
}

// heartbeatRequest returns a request, and a channel that receives its decoded response.
func heartbeatRequest(t *testing.T) (*request, <-chan *wire.HeartbeatReply) {
	answer := make(chan *wire.HeartbeatReply, 1)
	return &request{done: func(b []byte, err error) {
		reply := &wire.HeartbeatReply{}
		if err != nil || wire.Decode(b, reply) != nil {
			t.Error(err)
		}
		answer <- reply
	}}, answer
}
