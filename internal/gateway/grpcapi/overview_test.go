package grpcapi

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/gateway/diagnosis"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// watched is a cluster that counts how often it is asked for anything that an overview needs.
type watched struct {
	*routes
	node
	Timeline
	asked   atomic.Int64
	figures map[base.NodeID]*wire.Stats
	counted chan struct{} // ends the counts of topic slow
	stall   func()        // if set, runs during each call of the placement service
}

func (w *watched) CallPlacement(ctx context.Context, req *wire.PlacementRequest) (*wire.PlacementReply, error) {
	w.asked.Add(1)
	if w.stall != nil {
		w.stall()
	}
	return w.routes.CallPlacement(ctx, req)
}

func (w *watched) Stats(_ context.Context, n base.NodeID) (*wire.Stats, error) {
	w.asked.Add(1)
	if f := w.figures[n]; f != nil {
		return f, nil
	}
	return nil, fault.New(fault.Unimplemented, "node %d does not support RPC method 24",
		n).WithRemedy("run the same version on every node")
}

func (w *watched) Problems(_ context.Context, n base.NodeID) ([]string, error) {
	if n == 1 {
		return []string{"a certificate ends soon"}, nil
	}
	return nil, fault.New(fault.Unimplemented, "node %d does not support RPC method 26", n)
}

func (w *watched) Count(_ context.Context, topic string, c *timeline.Count) ([]timeline.Step, error) {
	w.asked.Add(1)
	switch {
	case topic == "slow":
		<-w.counted
		return nil, nil
	case topic == "broken":
		return nil, fault.New(fault.Unavailable, "its range has no leader")
	case c.StepMS == 0:
		return []timeline.Step{{Events: 9}}, nil
	case c.States != timeline.Pending:
		return nil, nil
	}
	return []timeline.Step{{FromMS: 0, Events: 2}, {FromMS: c.StepMS, Events: 3}}, nil
}

func (w *watched) List(
	_ context.Context, _ string, _ *base.Partition, _ events.Mark, _ timeline.List,
	found func([]timeline.Listed, events.Mark) error,
) error {
	w.asked.Add(1)
	return found([]timeline.Listed{{Event: timeline.Event{Position: base.Position{DueMS: 7000}}}}, events.Mark{})
}

// groupsOf are the groups of such a cluster.
type groupsOf struct {
	Groups
	asked *atomic.Int64
}

func (g groupsOf) Describe(_ context.Context, _, name string) (catalogue.Group, []events.Progress, error) {
	g.asked.Add(1)
	paused := events.Progress{}
	paused.Group.Policy.Paused = name == "pdf"
	return catalogue.Group{}, []events.Progress{{Dispatch: wire.DeliveryStatus{Members: 1}}, paused}, nil
}

func (w *watched) OracleTime() int64 { return 5000 }

// overviewed returns a server of such a cluster, whose clock the test moves. Node 2 is of an older
// version, and node 3 is down. Unless patience is set, overviews wait for counts.
func overviewed(t *testing.T, patience ...time.Duration) (*watched, almanacv1.ClusterClient, func(time.Duration)) {
	w := &watched{routes: threeNodes(), figures: map[base.NodeID]*wire.Stats{1: {
		Step: 7, Series: []wire.Series{{Metric: "writes", Points: []uint64{100, 50}}},
		Groups: []wire.GroupLag{
			{Topic: "orders", Group: "mailer", Lag: 4, OldestMS: 4000},
			{Topic: "orders", Group: "pdf", Lag: 3, OldestMS: 1000, Dead: 2}, {Lag: 1},
		},
	}}}
	o := with(w.routes, Options{Cluster: testCluster, Node: w, Timeline: w, Groups: groupsOf{asked: &w.asked}})
	o.Catalogue = w
	s := New(o)
	s.cluster.inspector.CountsWait = time.Minute
	if len(patience) > 0 {
		s.cluster.inspector.CountsWait = patience[0]
	}
	var moved atomic.Int64
	begun := time.Now()
	s.cluster.inspector.Now = func() time.Time { return begun.Add(time.Duration(moved.Load())) }
	return w, almanacv1.NewClusterClient(dial(t, s)), func(d time.Duration) { moved.Add(int64(d)) }
}

// Ten viewers cause no more work than one.
func TestViewersShareTheOverview(t *testing.T) {
	w, c, move := overviewed(t)
	look := func(viewers int) int64 {
		before := w.asked.Load()
		var all sync.WaitGroup
		for range viewers {
			all.Go(func() {
				if _, err := c.Overview(testContext(t), &almanacv1.OverviewRequest{}); err != nil {
					t.Error(err)
				}
			})
		}
		all.Wait()
		return w.asked.Load() - before
	}
	one := look(1)
	if again := look(10); again != 0 {
		t.Errorf("within a second, ten viewers had the node ask %d times", again)
	}
	move(time.Second)
	if ten := look(10); ten != one || one == 0 {
		t.Errorf("one viewer had the node ask %d times, and ten %d times", one, ten)
	}
}

func TestOverviewDoesNotOutlastAStall(t *testing.T) {
	w, c, move := overviewed(t)
	w.stall = func() { move(30 * time.Second) }
	for range 2 {
		before := w.asked.Load()
		if _, err := c.Overview(testContext(t), &almanacv1.OverviewRequest{}); err != nil {
			t.Fatal(err)
		}
		if w.asked.Load() == before {
			t.Fatal("the overview from the stall is still cached after 5 s")
		}
		move(5 * time.Second)
	}
}

func TestOverview(t *testing.T) {
	_, c, _ := overviewed(t)
	r, err := c.Overview(testContext(t), &almanacv1.OverviewRequest{})
	if err != nil {
		t.Fatal(err)
	}
	if len(r.Nodes) != 3 || r.Nodes[0].Now["writes"] != 5 || r.Nodes[0].Waiting != 8 || len(r.Nodes[1].Now) != 0 ||
		r.Nodes[2].Node.Alive {
		t.Errorf("nodes: %v", r.Nodes)
	}
	if len(r.Missing) != 1 || !strings.Contains(r.Missing[0], "node 2") ||
		!strings.Contains(r.Missing[0], "the same version") {
		t.Errorf("missing: %q", r.Missing)
	}
	if len(r.Groups) != 2 || r.Groups[0].Group != "pdf" ||
		r.Groups[0].State != almanacv1.GroupState_GROUP_STATE_PAUSED ||
		r.Groups[1].State != almanacv1.GroupState_GROUP_STATE_NO_MEMBERS {
		t.Errorf("groups: %v", r.Groups)
	}
	if len(r.Series) != 1 || !slices.Equal(r.Series[0].Points, []float64{10, 5}) || r.Series[0].StepMs != 10_000 {
		t.Errorf("series: %v", r.Series)
	}
	topic := r.Topics[0]
	if r.TopicsTotal != 1 || topic.Name != "orders" || topic.Pending.Count != 9 || topic.Waiting != 7 ||
		topic.OldestMs != 1000 || topic.Dead != 2 || topic.NextDueMs != 7000 ||
		!slices.Equal(topic.Hours[:3], []uint64{2, 3, 0}) {
		t.Errorf("topics: %v", r.Topics)
	}
	if len(r.Pending) != 2 || r.Pending[1].StartMs != 60_000 || len(r.Due) != 0 {
		t.Errorf("minutes: %v and %v", r.Due, r.Pending)
	}
	found := 0
	for _, p := range r.Problems {
		if slices.Equal(p.NodeIds, []uint64{3}) && strings.Contains(p.Text, "node 3 is unreachable") ||
			p.Group == "pdf" && p.Text == "group pdf of topic orders is paused" {
			found++
		}
	}
	if found != 2 {
		t.Errorf("problems: %v", r.Problems)
	}
}

// A topic that cannot be read does not hide the other topics.
func TestOverviewWithABrokenTopic(t *testing.T) {
	w, c, _ := overviewed(t)
	w.topics = append(w.topics, catalogue.Topic{ID: 9, Name: "broken", Partitions: 1})
	r, err := c.Overview(testContext(t), &almanacv1.OverviewRequest{})
	if err != nil || len(r.Topics) != 2 || r.Topics[0].Pending.Count != 9 || !slices.ContainsFunc(r.Missing,
		func(m string) bool { return strings.Contains(m, "topic broken is missing: its range") }) {
		t.Errorf("%v, %v", r, err)
	}
}

// A topic whose events are slow to count does not delay the overview. Later overviews include its
// counts.
func TestOverviewWithASlowTopic(t *testing.T) {
	w, c, move := overviewed(t, time.Millisecond)
	w.counted = make(chan struct{})
	w.topics = append(w.topics, catalogue.Topic{ID: 9, Name: "slow", Partitions: 1})
	missing := func() bool {
		r, err := c.Overview(testContext(t), &almanacv1.OverviewRequest{})
		if err != nil || len(r.Nodes) != 3 || len(r.Problems) < 2 || len(r.Topics) != 2 {
			t.Fatalf("%v, %v", r, err)
		}
		counting := slices.ContainsFunc(r.Missing, func(m string) bool {
			return strings.Contains(m, "topic slow is missing: its events are being counted")
		})
		if counting && !r.Topics[1].Pending.Estimated {
			t.Errorf("an unfinished count is reported as exact: %v", r.Topics[1])
		}
		return counting
	}
	if !missing() {
		t.Error("an overview has counts that nobody has finished")
	}
	close(w.counted)
	for missing() {
		move(time.Second)
	}
}

// The overview of a large cluster has a bounded size, and includes the items that have problems.
func TestOverviewIsBounded(t *testing.T) {
	w, c, _ := overviewed(t)
	f := w.figures[1]
	f.Groups = nil
	for i := range 1000 {
		name := fmt.Sprintf("t%03d", i)
		w.topics = append(w.topics, catalogue.Topic{ID: base.TopicID(100 + i), Name: name, Partitions: 1})
		f.Groups = append(f.Groups, wire.GroupLag{Topic: name, Group: "g", Lag: 5, OldestMS: int64(4000 - i)})
	}
	r, err := c.Overview(testContext(t), &almanacv1.OverviewRequest{})
	if err != nil || r.TopicsTotal != 1001 || len(r.Topics) != diagnosis.MaxOverviewTopics ||
		len(r.Groups) != diagnosis.MaxOverviewGroups {
		t.Fatalf("%d of %d topics, %d groups, %v", len(r.GetTopics()), r.GetTopicsTotal(), len(r.GetGroups()), err)
	}
	if r.Groups[0].Topic != "t999" || !strings.HasPrefix(r.Topics[0].Name, "t9") {
		t.Errorf("first come group %v and topic %v", r.Groups[0], r.Topics[0])
	}
}

// In a cluster with 10,000 ranges, 1,000 topics and 1,000 nodes, the responses that the dashboard
// needs stay small and require few internal queries.
func TestResponsesStaySmallInLargeClusters(t *testing.T) {
	const limit = 100 << 10 // bytes
	w, c, _ := overviewed(t)
	w.ranges, w.reports = nil, nil
	for i := range 1000 {
		topic := catalogue.Topic{ID: base.TopicID(100 + i), Name: fmt.Sprintf("topic-%03d", i), Partitions: 10}
		w.topics = append(w.topics, topic)
		node := wire.NodeReport{
			Node: base.NodeDescriptor{Node: base.NodeID(i + 1), Address: "10.0.0.1:7400"}, Alive: i%2 == 0,
		}
		for p := range uint32(10) {
			id := base.RangeID(10*i + int(p) + 10)
			w.ranges = append(w.ranges, base.RangeDescriptor{
				Range: id, Topic: topic.ID, Span: keys.PartitionSpan(topic.ID, base.Partition(p), base.Partition(p+1)),
			})
			node.Heartbeat.Replicas = append(node.Heartbeat.Replicas,
				allocator.Replica{Range: id, Term: 1, IsLeader: true, Bytes: uint64(id)})
			w.problems = append(w.problems,
				wire.Problem{Text: fmt.Sprintf("range %d is too large", id), Ranges: []base.RangeID{id}})
		}
		w.reports = append(w.reports, node)
	}
	begun := w.asked.Load()
	o, err := c.Overview(testContext(t), &almanacv1.OverviewRequest{})
	if err != nil || proto.Size(o) > limit || len(o.Nodes) != diagnosis.MaxOverviewNodes ||
		o.Nodes[0].Node.NodeId != 2 ||
		o.Status.NodesTotal != 1000 {
		t.Errorf("an overview of %d bytes with %d nodes, %v", proto.Size(o), len(o.GetNodes()), err)
	}
	more := func(p *almanacv1.Problem) bool { return strings.Contains(p.Text, "more problems") }
	if n := len(o.GetProblems()); n > diagnosis.MaxOverviewProblems+1+diagnosis.MaxOverviewGroups ||
		!slices.ContainsFunc(o.Problems, more) {
		t.Errorf("%d problems", n)
	}
	if wg := w.asked.Load() - begun; wg > 500+60 { // living nodes, parts of the ranges, topics
		t.Errorf("an overview takes %d questions", wg)
	}
	large, err := c.Ranges(testContext(t), &almanacv1.RangesRequest{Largest: 10})
	if err != nil || len(large.Ranges) != 10 || large.Ranges[0].RangeId != 9999 || proto.Size(large) > limit {
		t.Errorf("%v, %v", large, err)
	}
}

// A problem lists the nodes and ranges that it concerns in structured fields, whether this node or
// placement detected it. An older placement leader sends only text, which is not parsed for IDs.
func TestProblemsCarryStructuredIDs(t *testing.T) {
	w, c, _ := overviewed(t)
	w.problems = []wire.Problem{
		{Text: "node 2 is being drained: 4 ranges still have replicas there", Nodes: []base.NodeID{2}},
		{Text: "range 9 should change its replicas"},
	}
	r, err := c.Overview(testContext(t), &almanacv1.OverviewRequest{})
	if err != nil {
		t.Fatal(err)
	}
	got := map[string]string{}
	for _, p := range r.Problems {
		got[strings.Join(strings.Fields(p.Text)[:4], " ")] = fmt.Sprint(p.NodeIds, p.RangeIds)
	}
	for text, want := range map[string]string{
		"node 3 is unreachable": "[3] []", "range 8 has no": "[] [8]", "node 2 is being": "[2] []",
		"range 9 should change":   "[] []",
		"a certificate ends soon": "[1] []",
	} {
		if got[text] != want {
			t.Errorf("the problem that %s… names %q, want %s", text, got[text], want)
		}
	}
}
