package placement

import (
	"slices"

	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// request is a heartbeat or a request of a router.
type request struct {
	came  clock.Mono
	until clock.Mono // when its caller stops waiting; 0: never
	waits bool       // until the writes before it are done
	do    func(t *term, r *request)
	done  rpc.Done
}

func (r *request) answer(reply wire.Body, err error) {
	if err != nil {
		r.done(nil, err)
		return
	}
	r.done(reply.Append(nil), nil)
}

// handle registers what answers a method. Its requests wait for the writes before them, or not.
func (p *Placement) handle(
	m wire.Method, waits bool, do func(t *term, r *request, from base.NodeID, body []byte) error,
) {
	p.opts.Peers.Handle(m, func(from base.NodeID, c *wire.Call, done rpc.Done) {
		r := &request{until: p.opts.Peers.Deadline(c), waits: waits, done: done}
		r.do = func(t *term, r *request) {
			if err := do(t, r, from, c.Body); err != nil {
				r.answer(nil, err)
			}
		}
		if !p.box.request(func() {
			r.came = p.now
			p.submit(r)
		}) {
			done(nil, fault.New(fault.Busy, "placement has too many requests waiting").
				WithRemedy("back off and try again"))
		}
	})
}

// submit handles a request, or puts it behind those that wait.
func (p *Placement) submit(r *request) {
	t, err := p.lead()
	if err != nil {
		r.answer(nil, err)
		return
	}
	if !r.waits {
		r.do(t, r)
		return
	}
	t.waiting = append(t.waiting, r)
	t.next()
}

// later has a change of placement's own wait for the writes before it.
func (p *Placement) later(do func(t *term)) {
	p.submit(&request{waits: true, done: func([]byte, error) {}, do: func(t *term, _ *request) { do(t) }})
}

// request does what a router asks for. It answers r, unless it returns an error.
func (t *term) request(r *request, from base.NodeID, body []byte) error {
	ask := &wire.PlacementRequest{}
	if err := ask.Decode(body); err != nil {
		return err
	}
	switch {
	case ask.CreateTopic != nil:
		return t.owners.createTopic(r, ask.CreateTopic)
	case ask.AlterTopic != nil:
		return t.owners.alterTopic(r, ask.AlterTopic)
	case ask.TopicReady != nil:
		return t.owners.topicReady(r, ask.TopicReady)
	case ask.DeleteTopic != nil:
		return t.owners.deleteTopic(r, ask.DeleteTopic.Name)
	case ask.CreateGroup != nil:
		return t.createGroup(r, ask.CreateGroup)
	case ask.SetGroup != nil:
		return t.setGroup(r, ask.SetGroup)
	case ask.Split != nil:
		return t.split(r, ask.Split)
	case ask.Move != nil:
		return t.operators.orderMove(r, *ask.Move)
	case ask.CancelMove != 0:
		return t.operators.cancelMove(r, ask.CancelMove)
	case ask.Set != nil:
		return t.set(r, ask.Set)
	case ask.Settings:
		r.answer(&wire.PlacementReply{Settings: t.view.List(t.settings(nil))}, nil)
		return nil
	case ask.Operators:
		r.answer(&wire.PlacementReply{Operators: t.operators.all()}, nil)
		return nil
	case ask.Problems:
		r.answer(&wire.PlacementReply{Problems: t.problems(from)}, nil)
		return nil
	case ask.Survey:
		r.answer(&wire.PlacementReply{Survey: t.view.Survey(ask.Of, t.now)}, nil)
		return nil
	case ask.Chains:
		list, next := t.view.Pass(t.now).ChainStates(ask.Of)
		r.answer(&wire.PlacementReply{Chains: list, Next: next}, nil)
		return nil
	case ask.Chain != 0:
		c, err := t.view.Pass(t.now).ChainState(ask.Chain)
		if err == nil {
			r.answer(&wire.PlacementReply{Chains: []allocator.ChainState{c}}, nil)
		}
		return err
	case ask.ChainOrder != nil:
		return t.chains.order(r, ask.ChainOrder)
	case ask.NodeOrder != nil:
		return t.operators.orderNode(r, ask.NodeOrder)
	case ask.CreateKeyspace != nil:
		return t.owners.createKeyspace(r, ask.CreateKeyspace)
	case ask.AlterKeyspace != nil:
		return t.owners.alterKeyspace(r, ask.AlterKeyspace)
	case ask.DeleteKeyspace != nil:
		return t.owners.deleteKeyspace(r, ask.DeleteKeyspace.Name)
	case ask.ChangeAccess != nil:
		return t.owners.changeAccess(r, ask.ChangeAccess)
	case ask.OpenRestored != nil:
		return t.owners.openRestored(r, ask.OpenRestored.Owners)
	case ask.Fits != nil:
		return t.owners.fits(r, ask.Fits)
	case ask.Register != nil:
		return t.register(r, *ask.Register)
	}
	r.answer(&wire.PlacementReply{Reports: t.reports(ask.Of)}, nil)
	return nil
}

// problems returns what placement can't mend by itself, as the asking node can read it.
func (t *term) problems(to base.NodeID) []wire.Problem {
	list := slices.Concat(t.sizes.problems(), t.owners.unfinished(), t.operators.unfinished())
	if n := t.view.Catalogue.Node(to); n == nil || n.Level < command.NamesLevel {
		for i := range list {
			list[i] = wire.Problem{Text: list[i].Text}
		}
	}
	return list
}

// commit writes a change and then answers its request.
func (t *term) commit(r *request, reply *wire.PlacementReply, ops ...mvcc.Op) error {
	t.write(ops, func(_ base.Timestamp, err error) { r.answer(reply, err) })
	return nil
}

func putCounters(c *catalogue.Counters) mvcc.Op {
	return put(catalogue.CountersKey(), catalogue.CounterTable.Encode(c))
}

func (t *term) createGroup(r *request, ask *wire.CreateGroup) error {
	if err := catalogue.CheckName("group", ask.Name); err != nil {
		return err
	}
	if topic := t.view.Catalogue.Topics.Get(catalogue.TopicKey(ask.TopicName)); topic == nil || topic.ID != ask.Topic {
		return catalogue.UnknownTopic(ask.TopicName)
	}
	key := catalogue.GroupKey(ask.Topic, ask.Name)
	if g := t.view.Catalogue.Groups.Get(key); g != nil {
		r.answer(&wire.PlacementReply{Group: g}, nil)
		return nil
	}
	c := t.view.Catalogue.Counters
	g := catalogue.Group{ID: c.Group, Topic: ask.Topic, Name: ask.Name, Start: ask.Start, Policy: ask.Policy}
	c.Group++
	return t.commit(r, &wire.PlacementReply{Group: &g}, putCounters(&c), put(key, catalogue.GroupTable.Encode(&g)))
}

// setGroup changes a group's record. Each change has the next version, so the news that all
// partitions know of one does not undo a later one. Once they have all forgotten a deleted group,
// its record goes too.
func (t *term) setGroup(r *request, g *catalogue.Group) error {
	key := catalogue.GroupKey(g.Topic, g.Name)
	now := t.view.Catalogue.Groups.Get(key)
	gone := now == nil || now.ID != g.ID
	switch {
	case gone && g.Deleted || !gone && *now == *g: // by an earlier try
		r.answer(&wire.PlacementReply{Group: g}, nil)
		return nil
	case gone || now.Deleted && !g.Deleted:
		return fault.New(fault.NotFound, "group %q does not exist", g.Name)
	case g.Policy.Version > now.Policy.Version+1 || g.Policy.Version <= now.Policy.Version && !g.Ready:
		return fault.New(fault.Busy, "group %q was changed meanwhile", g.Name).WithRemedy("look at it, and try again")
	case g.Policy.Version < now.Policy.Version:
		r.answer(&wire.PlacementReply{Group: now}, nil)
		return nil
	case g.Deleted && g.Ready:
		return t.commit(r, &wire.PlacementReply{Group: g}, remove(base.PointSpan(key)))
	}
	return t.commit(r, &wire.PlacementReply{Group: g}, put(key, catalogue.GroupTable.Encode(g)))
}

// register gives a new instance its id, the same one if it asks twice. A founding node that nobody
// has met yet takes its place. If another node had that address, it is not there any more: its
// record loses the address, and other nodes take over its replicas at once. While that node is
// alive, register refuses the new one.
func (t *term) register(r *request, n base.NodeDescriptor) error {
	if n.Peer == "" || n.Address == "" {
		return fault.New(fault.Invalid, "a node wants to register without saying how it is reached").
			WithRemedy("run the same release on all nodes")
	}
	reply := &wire.PlacementReply{Bootstrap: t.opts.Bootstrap, Nodes: t.nodes()}
	c := t.view.Catalogue.Counters
	n.Node = c.Node
	c.Node++
	ops := []mvcc.Op{putCounters(&c), putNode(n)}
	for i := range reply.Nodes {
		known := &reply.Nodes[i]
		switch {
		case known.Peer != n.Peer:
			continue
		case t.view.Alive(known.Node, t.now):
			return fault.New(fault.Unavailable, "node %d, which has that peer address, was heard less than %v ago",
				known.Node, t.opts.DeadAfter).
				WithRemedy("wait a moment; if the node runs elsewhere, give the new one an address of its own")
		case known.Instance == n.Instance:
			reply.Node = known.Node
			r.answer(reply, nil)
			return nil
		case known.Instance == 0:
			n.Node, reply.Node = known.Node, known.Node
			*known = n
			return t.commit(r, reply, putNode(n))
		}
		known.Address, known.Peer, known.HTTP = "", "", ""
		ops = append(ops, putNode(*known))
	}
	reply.Node, reply.Nodes = n.Node, append(reply.Nodes, n)
	return t.commit(r, reply, ops...)
}

// putNode writes a node's record. The node's next heartbeat adds its locality.
func putNode(n base.NodeDescriptor) mvcc.Op {
	return put(catalogue.NodeKey(n.Node), catalogue.NodeTable.Encode(&catalogue.Node{NodeDescriptor: n}))
}

// nodes returns the descriptors of all nodes, by id.
func (t *term) nodes() []base.NodeDescriptor {
	var list []base.NodeDescriptor
	for _, n := range t.view.Catalogue.Nodes.All() {
		list = append(list, n.NodeDescriptor)
	}
	return list
}
