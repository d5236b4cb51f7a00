package placement

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// stuck asks for a topic whose replicas are on nodes that answer nothing, and returns once
// the catalogue holds it. The answer comes when the request's time is over.
func stuck(t *testing.T, p *Placement, timeout time.Duration) (ended func() (*wire.PlacementReply, error)) {
	t.Helper()
	for _, peer := range []string{"x:1", "y:1"} {
		r, err := p.do(&wire.PlacementRequest{Register: &base.NodeDescriptor{Peer: peer, Address: peer}})
		if err != nil {
			t.Fatal(err)
		}
		p.beat(r.Node)
	}
	ended = p.doFor(timeout, &wire.PlacementRequest{
		CreateTopic: &wire.CreateTopic{Name: "stuck", Partitions: 3, Replicas: 3},
	})
	poll.True(t, "the topic's record", func() bool {
		return in(p, func() bool { return p.term.view.Catalogue.Topics.Get(catalogue.TopicKey("stuck")) != nil })
	})
	return ended
}

// Other catalogue changes proceed while the replicas of a new topic are unresponsive.
func TestLeaderlessTopicDoesNotBlockOtherChanges(t *testing.T) {
	t.Parallel()
	p := lead(t)
	ended := stuck(t, p, time.Second)
	for what, req := range map[string]*wire.PlacementRequest{
		"a group":       {CreateGroup: &wire.CreateGroup{Topic: 1, TopicName: "stuck", Name: "g"}},
		"a node":        {Register: &base.NodeDescriptor{Peer: "b:1", Address: "b:2"}},
		"a topic again": {CreateTopic: &wire.CreateTopic{Name: "stuck", Partitions: 3, IfNotExists: true}},
	} {
		if _, err := p.doFor(nodeWaitTimeout/2, req)(); err != nil {
			t.Errorf("%s: %v", what, err)
		}
	}
	if reply, err := ended(); err != nil || reply.Pending == "" {
		t.Errorf("%+v, %v", reply, err)
	}
}

// A topic exists once its record is written. Ranges without a leader are reported as pending, not
// as an error.
func TestCreateTopicSucceedsWithLeaderlessRanges(t *testing.T) {
	t.Parallel()
	p := lead(t)
	reply, err := stuck(t, p, 300*time.Millisecond)()
	if err != nil || !reply.Created || reply.Topic.Name != "stuck" ||
		reply.Pending != "3 of its 3 ranges have no leader yet" {
		t.Errorf("%+v, %v", reply, err)
	}
}

// A topic whose ranges have no quorum is deleted once their nodes return or are removed. Until then
// it can be neither deleted nor recreated, because those nodes might still acknowledge writes.
func TestADeletionWaitsForEachRange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := lead(t)
		if _, err := stuck(t, p, 300*time.Millisecond)(); err != nil {
			t.Fatal(err)
		}
		deletion := &wire.PlacementRequest{DeleteTopic: &wire.DeleteTopic{Name: "stuck"}}
		for range 2 { // a user may repeat it
			_, err := p.doFor(300*time.Millisecond, deletion)()
			if f := fault.As(err); err == nil || f.Kind != fault.UnknownOutcome || f.Range == 0 ||
				!strings.Contains(f.Text, "too few of its nodes") {
				t.Errorf("%v", err)
			}
		}
		creation := &wire.PlacementRequest{
			CreateTopic: &wire.CreateTopic{Name: "stuck", Partitions: 3, IfNotExists: true},
		}
		if _, err := p.do(creation); fault.KindOf(err) != fault.AlreadyExists {
			t.Errorf("created while it is being deleted: %v", err)
		}
		if reply, err := p.do(&wire.PlacementRequest{Problems: true}); err != nil || len(reply.Problems) != 1 ||
			!strings.Contains(reply.Problems[0].Text, `topic "stuck" is being deleted`) {
			t.Errorf("%+v, %v", reply, err)
		}
		for _, id := range []base.NodeID{2, 3} {
			in(p, func() bool {
				p.term.view.Nodes[id].LastHeard = p.now.Add(-time.Minute)
				return true
			})
			p.beat(1)
			if _, err := p.do(&wire.PlacementRequest{
				NodeOrder: &wire.NodeOrder{Node: id, Do: wire.RemoveNode},
			}); err != nil {
				t.Errorf("removing a node that only the deleted topic needs: %v", err)
			}
		}
		poll.True(t, "an end of the deletion", func() bool {
			_, err := p.do(deletion)
			return fault.KindOf(err) == fault.NotFound
		})
		p.beat(1)
		if reply, err := p.do(creation); err != nil || reply.Topic.ID != 2 {
			t.Errorf("%+v, %v", reply, err)
		}
	})
}

// Requests queued behind a slow write fail by their deadline, and have no effect.
func TestQueuedRequestTimesOutWithoutEffect(t *testing.T) {
	p := lead(t)
	poll.True(t, "the last change that a new cluster makes by itself", func() bool {
		return p.opts.Store.Replica(base.SystemRange).Level == command.Level
	})
	hold := func(writing bool) {
		in(p, func() bool {
			p.term.writing = writing
			p.term.next()
			return true
		})
	}
	hold(true)
	_, err := p.doFor(50*time.Millisecond,
		&wire.PlacementRequest{Register: &base.NodeDescriptor{Peer: "b:1", Address: "b:2"}})()
	if f := fault.As(err); f == nil || f.Kind != fault.Deadline || f.Remedy == "" {
		t.Errorf("%v", err)
	}
	hold(false)
	if reply, err := p.do(&wire.PlacementRequest{Reports: true}); err != nil || len(reply.Reports) != 1 {
		t.Errorf("%+v, %v", reply, err)
	}
}

// A superseded placement leader cannot change the catalogue, even before it learns of its
// successor. If it leads again, it reads the successor's writes.
func TestSupersededPlacementChangesNothing(t *testing.T) {
	p := lead(t)
	node := base.NodeDescriptor{Node: 7, Peer: "b:1", Address: "b:2"}
	written := make(chan error, 1)
	in(p, func() bool {
		cluster := catalogue.ClusterTable.Encode(&catalogue.Cluster{ID: base.ClusterID{1}})
		other := &mvcc.Txn{Then: []mvcc.Op{
			put(catalogue.ClusterKey(), cluster),
			put(catalogue.NodeKey(7), catalogue.NodeTable.Encode(&catalogue.Node{NodeDescriptor: node})),
			putCounters(&catalogue.Counters{Node: 8}),
		}}
		p.term.propose(other, func(_ command.Result, err error) { written <- err })
		return true
	})
	if err := <-written; err != nil {
		t.Fatal(err)
	}
	register := func(peer string) (base.NodeID, error) {
		reply, err := p.do(&wire.PlacementRequest{Register: &base.NodeDescriptor{Peer: peer, Address: "x"}})
		if err != nil {
			return 0, err
		}
		return reply.Node, nil
	}
	if id, err := register("c:1"); fault.KindOf(err) != fault.NotLeader {
		t.Errorf("node %d, %v", id, err)
	}
	poll.True(t, "a new term", func() bool {
		id, err := register("b:1")
		if err == nil && id != 7 {
			t.Errorf("node %d", id)
		}
		return err == nil
	})
	if id, err := register("c:1"); id != 8 || err != nil {
		t.Errorf("node %d, %v", id, err)
	}
}

// Until placement has read the catalogue, it neither chooses nodes nor reports that there are none.
func TestNothingIsChosenBeforeTheCatalogueIsRead(t *testing.T) {
	p := found(t, nowhere{})
	p.serving(t, base.SystemRange)
	var ended []func() (*wire.PlacementReply, error)
	for _, req := range []*wire.PlacementRequest{
		{CreateTopic: &wire.CreateTopic{Name: "t", Partitions: 1}},
		{Reports: true},
		{Register: &base.NodeDescriptor{Peer: "b:1", Address: "b:2"}},
	} {
		ended = append(ended, p.doFor(time.Second, req))
	}
	p.Iterate()
	for i, end := range ended {
		reply, err := end()
		if f := fault.As(err); f == nil || f.Kind != fault.Unavailable || f.Remedy == "" {
			t.Errorf("request %d: %+v, %v", i, reply, err)
		}
	}
}

// Replicas are created in parallel. Once a majority exists, one of them is asked to campaign,
// skipping the first in the descriptor if its node is unresponsive.
func TestReplicasAreCreatedInParallel(t *testing.T) {
	net := &swallow{}
	p := leadOver(t, net)
	p.beat(2)
	d := catalogue.NewRange(9, base.Span{Start: []byte{0xff}, End: []byte{0xff, 1}}, 0, 1, []base.NodeID{2, 3, 1})
	in(p, func() bool {
		p.term.create(&d, func(error) {})
		return true
	})
	asked := func(campaign bool) (nodes []base.NodeID) {
		for _, s := range net.calls(wire.MethodReplicaCreate) {
			var m wire.ReplicaCreate
			if err := wire.Decode(s.call.Body, &m); err != nil {
				t.Fatal(err)
			}
			if m.Campaign == campaign {
				nodes = append(nodes, s.to)
			}
		}
		slices.Sort(nodes)
		return nodes
	}
	poll.True(t, "calls to both other nodes", func() bool { return slices.Equal(asked(false), []base.NodeID{2, 3}) })
	for _, s := range net.calls(wire.MethodReplicaCreate) {
		if s.to == 3 {
			p.opts.Peers.Receive(3, []wire.Message{{Reply: &wire.Reply{ID: s.call.ID}}})
		}
	}
	// Node 2, which is to lead, never answers.
	poll.True(t, "a node that stands", func() bool { return slices.Equal(asked(true), []base.NodeID{3}) })
}
