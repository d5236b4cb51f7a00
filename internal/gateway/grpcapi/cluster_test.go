package grpcapi

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// threeNodes returns a cluster in which node 3 is dead, range 2 is split, and range 8 has no
// living leader and too few replicas.
func threeNodes() *routes {
	report := func(n base.NodeID, alive bool, list ...allocator.Replica) wire.NodeReport {
		status := allocator.Status{State: allocator.Up, Leaders: uint32(len(list))}
		return wire.NodeReport{
			Node: base.NodeDescriptor{Node: n, Address: "x", Peer: "x"}, Alive: alive, Status: status,
			Heartbeat: wire.Heartbeat{Replicas: list},
		}
	}
	on := func(nodes ...base.NodeID) (list []base.ReplicaDescriptor) {
		for i, n := range nodes {
			list = append(list, base.ReplicaDescriptor{Node: n, Replica: base.ReplicaID(i + 1), Role: base.RoleVoter})
		}
		return list
	}
	user := keys.KeyspaceSpan(base.DefaultKeyspace)
	return &routes{
		stamp:  func() (base.Timestamp, error) { return 77, nil },
		topics: []catalogue.Topic{{ID: 5, Name: "orders", Partitions: 4}},
		ranges: []base.RangeDescriptor{
			{Range: 8, Span: keys.PartitionSpan(5, 2, 4), Topic: 5, Replicas: on(3)},
			{Range: 7, Span: keys.PartitionSpan(5, 0, 2), Topic: 5, Replicas: on(2, 1, 3)},
			{Range: 9, Span: base.Span{Start: logical("m"), End: user.End}, Keyspace: base.DefaultKeyspace,
				Replicas: on(1, 2, 3)},
			{Range: 2, Span: base.Span{Start: user.Start, End: logical("m")}, Keyspace: base.DefaultKeyspace,
				Replicas: on(1, 2, 3)},
			{Range: 1, Span: keys.KeyspaceSpan(base.SystemKeyspace), Keyspace: base.SystemKeyspace,
				Replicas: on(1, 2, 3)},
		},
		reports: []wire.NodeReport{
			report(2, true, allocator.Replica{Range: 7, Term: 1, IsLeader: true, Bytes: 70, Live: 50, NextDueMS: 7000},
				allocator.Replica{Range: 2, Term: 3, IsLeader: true}),
			report(1, true, allocator.Replica{Range: 1, Term: 1, IsLeader: true},
				allocator.Replica{Range: 2, Term: 4, IsLeader: true},
				allocator.Replica{Range: 9, Term: 1, IsLeader: true}),
			report(3, false, allocator.Replica{Range: 8, Term: 1, IsLeader: true}),
		},
	}
}

func TestRangesReportUserKeysAsBounds(t *testing.T) {
	c := almanacv1.NewClusterClient(serve(t, threeNodes(), Limits{}))
	r, err := c.Ranges(testContext(t), &almanacv1.RangesRequest{})
	if err != nil {
		t.Fatal(err)
	}
	want := []almanacv1.RangeInfo{ // Each range has a replica on node 3, which is down.
		{RangeId: 1, Keyspace: "system", Leader: 1, State: "below_target"},
		{RangeId: 2, Keyspace: "default", End: []byte("m"), Leader: 1, State: "below_target"},
		{RangeId: 9, Keyspace: "default", Start: []byte("m"), Leader: 1, State: "below_target"},
		{RangeId: 7, Topic: "orders", Start: []byte("0"), End: []byte("2"), Leader: 2, Bytes: 70, LiveBytes: 50,
			NextDueMs: 7000, State: "below_target"},
		{RangeId: 8, Topic: "orders", Start: []byte("2"), State: "no_leader"},
	}
	if len(r.Ranges) != len(want) {
		t.Fatalf("got %d ranges", len(r.Ranges))
	}
	for i := range want {
		g, w := r.Ranges[i], &want[i]
		if g.RangeId != w.RangeId || g.Keyspace != w.Keyspace ||
			g.Topic != w.Topic || string(g.Start) != string(w.Start) ||
			string(g.End) != string(w.End) || g.Leader != w.Leader || g.Bytes != w.Bytes ||
			g.LiveBytes != w.LiveBytes || g.NextDueMs != w.NextDueMs || g.TargetReplicas != 3 || g.State != w.State {
			t.Errorf("got %v, want %v", g, w)
		}
	}
	for filter, n := range map[*almanacv1.RangesRequest]int{
		{Topic: "orders"}: 2, {Keyspace: "default"}: 2, {Keyspace: "default", Topic: "orders"}: 4,
	} {
		if r, err := c.Ranges(testContext(t), filter); err != nil || len(r.Ranges) != n {
			t.Errorf("%v: %v, %v", filter, r, err)
		}
	}
	for key, id := range map[string]uint64{"": 2, "a": 2, "m": 9, "z": 9} {
		if r, err := c.Ranges(testContext(t), &almanacv1.RangesRequest{Key: []byte(key)}); err != nil ||
			len(r.Ranges) != 1 || r.Ranges[0].RangeId != id {
			t.Errorf("the range of %q: %v, %v", key, r, err)
		}
	}
	for _, unknown := range []*almanacv1.RangesRequest{{Topic: "x"}, {Keyspace: "x"}} {
		_, err := c.Ranges(testContext(t), unknown)
		wantReason(t, err, fault.NotFound)
	}
	nodes, err := c.Nodes(testContext(t), &almanacv1.NodesRequest{})
	if err != nil || len(nodes.Nodes) != 3 || nodes.Nodes[0].NodeId != 1 || nodes.Nodes[0].Leaders != 3 ||
		nodes.Nodes[2].Alive {
		t.Fatal(nodes, err)
	}
}

// Ranges are paginated, because a large cluster has more than fit into one response, and their
// boundary keys may be long.
func TestRangesArePaginated(t *testing.T) {
	tier.Long(t)
	for _, digits := range []int{6, 4000} {
		t.Run(fmt.Sprintf("keys of %d bytes", digits), func(t *testing.T) { rangesByPage(t, digits) })
	}
}

func rangesByPage(t *testing.T, digits int) {
	r, many := threeNodes(), 2*maxRangesPerPage+5
	r.ranges = nil
	at := func(i int) []byte { return keys.User(base.DefaultKeyspace, fmt.Appendf(nil, "%0*d", digits, i)) }
	for i := range many {
		r.ranges = append(r.ranges, base.RangeDescriptor{
			Range: base.RangeID(i + 1), Keyspace: base.DefaultKeyspace, Span: base.Span{Start: at(i), End: at(i + 1)},
		})
	}
	c, seen := almanacv1.NewClusterClient(serve(t, r, Limits{})), 0
	for req := (&almanacv1.RangesRequest{Keyspace: "default"}); seen == 0 || len(req.Page) > 0; {
		respond, err := c.Ranges(testContext(t), req, grpc.MaxCallRecvMsgSize(apimsg.DefaultRecvLimit))
		if err != nil || len(respond.Ranges) > maxRangesPerPage {
			t.Fatalf("%d ranges in an answer, %v", len(respond.GetRanges()), err)
		}
		for _, g := range respond.Ranges {
			if seen++; g.RangeId != uint64(seen) {
				t.Fatalf("range %d comes after %d others", g.RangeId, seen-1)
			}
		}
		req.Page = respond.Next
	}
	if seen != many {
		t.Errorf("%d of %d ranges", seen, many)
	}
	last := fmt.Appendf(nil, "%0*d", digits, many-1)
	if respond, err := c.Ranges(testContext(t), &almanacv1.RangesRequest{Key: last}); err != nil ||
		len(respond.Ranges) != 1 || respond.Ranges[0].RangeId != uint64(many) {
		t.Errorf("the range of the last key: %v, %v", respond, err)
	}
}

// Selecting ranges by size or by ID considers all pages.
func TestLargestRanges(t *testing.T) {
	r, many := threeNodes(), 2*maxRangesPerPage+5
	r.ranges, r.reports = nil, r.reports[:1]
	for i := range many {
		start, end := keys.User(base.DefaultKeyspace, fmt.Appendf(nil, "%06d", i)), keys.User(base.DefaultKeyspace,
			fmt.Appendf(nil, "%06d", i+1))
		r.ranges = append(r.ranges, base.RangeDescriptor{
			Range: base.RangeID(i + 1), Keyspace: base.DefaultKeyspace, Span: base.Span{Start: start, End: end},
		})
	}
	r.reports[0].Heartbeat.Replicas = []allocator.Replica{
		{Range: 5, Term: 1, IsLeader: true, Bytes: 50}, {Range: base.RangeID(many), Term: 1, IsLeader: true, Bytes: 70},
	}
	c := almanacv1.NewClusterClient(serve(t, r, Limits{}))
	for _, x := range []struct {
		ask  *almanacv1.RangesRequest
		want []uint64
	}{
		{&almanacv1.RangesRequest{Largest: 2}, []uint64{uint64(many), 5}},
		{&almanacv1.RangesRequest{RangeIds: []uint64{3, 5, 99999}}, []uint64{5, 3}},
	} {
		respond, err := c.Ranges(testContext(t), x.ask)
		var got []uint64
		for _, g := range respond.GetRanges() {
			got = append(got, g.RangeId)
		}
		if err != nil || !slices.Equal(got, x.want) {
			t.Errorf("%v: ranges %v, %v, want %v", x.ask, got, err, x.want)
		}
	}
	_, err := c.Ranges(testContext(t), &almanacv1.RangesRequest{Largest: maxSortedRanges + 1})
	wantReason(t, err, fault.Invalid)
}

func TestSplit(t *testing.T) {
	r := threeNodes()
	r.ranges[2].SpanEpoch = 7
	c := almanacv1.NewClusterClient(serve(t, r, Limits{}))
	for _, x := range []struct {
		ask   *almanacv1.SplitRequest
		key   []byte
		epoch uint64
		start string
		kind  fault.Kind
	}{
		{&almanacv1.SplitRequest{Key: []byte("p")}, logical("p"), 7, "p", 0},
		{&almanacv1.SplitRequest{Topic: "orders", Partition: 3},
			keys.Partition(base.PartitionID{Topic: 5, Partition: 3}), 0, "3", 0},
		{&almanacv1.SplitRequest{}, nil, 0, "", fault.Invalid},
		{&almanacv1.SplitRequest{Keyspace: "x", Key: []byte("p")}, nil, 0, "", fault.NotFound},
		{&almanacv1.SplitRequest{Topic: "x", Partition: 3}, nil, 0, "", fault.NotFound},
		{&almanacv1.SplitRequest{Topic: "orders", Partition: 4}, nil, 0, "", fault.Invalid},
		{&almanacv1.SplitRequest{Topic: "orders", Key: []byte("p")}, nil, 0, "", fault.Invalid},
	} {
		r.split = &wire.Split{}
		got, err := c.Split(testContext(t), x.ask)
		if x.kind != 0 {
			wantReason(t, err, x.kind)
			if detail(t, err).Remedy == "" {
				t.Errorf("%v: no remedy: %v", x.ask, err)
			}
			continue
		}
		if err != nil || got.RangeId != 2 || got.NewRangeId != 30 || string(got.Start) != x.start ||
			!bytes.Equal(r.split.Key, x.key) || r.split.SpanEpoch != x.epoch {
			t.Errorf("%v: %v, %v; placement was asked for %+v", x.ask, got, err, r.split)
		}
	}
}

func TestStatusReportsProblems(t *testing.T) {
	r := threeNodes()
	c := almanacv1.NewClusterClient(serve(t, r, Limits{}))
	st, err := c.Status(testContext(t), &almanacv1.StatusRequest{})
	if err != nil {
		t.Fatal(err)
	}
	if st.ClusterId != testCluster.String() || st.NodesAlive != 2 || st.NodesTotal != 3 ||
		st.Ranges != 5 || st.RangesBelowTarget != 5 ||
		st.RangesWithoutLeader != 1 || st.Oracle != almanacv1.OracleState_ORACLE_STATE_READY || st.OracleNodeId != 1 ||
		st.Revision != 77 || st.Node.NodeId != 1 || st.Node.UptimeMs != 3000 {
		t.Errorf("got %v", st)
	}
	want := "node 3 is unreachable (no recent heartbeat); 5 of 5 ranges have replicas there; " +
		"at most 2 of 3 copies are available, and no other node can take the rest; " +
		"restart or reconnect the node, or add a new one\n" +
		"range 8 has no known leader; if most replicas are permanently lost, see almanac backup salvage --help\n" +
		"range 8 has fewer replicas than the policy requires"
	if got := strings.Join(st.Problems, "\n"); got != want {
		t.Errorf("problems:\n%s", got)
	}
	// Status answers even if nothing else does.
	r.broken = fault.New(fault.Deadline, "range 1 has no leader").WithRemedy("bring nodes back")
	r.stamp = func() (base.Timestamp, error) { return 0, r.broken }
	st, err = c.Status(testContext(t), &almanacv1.StatusRequest{})
	if err != nil || st.Oracle != almanacv1.OracleState_ORACLE_STATE_WAITING || len(st.Problems) != 2 ||
		st.Node.NodeId != 1 {
		t.Fatal(st, err)
	}
}

// forming makes a cluster at once.
type forming struct{}

func (forming) Init(context.Context, int) (base.ClusterID, base.NodeID, error) {
	return testCluster, 1, nil
}

func (forming) Join(_ context.Context, peers []string) (base.ClusterID, base.NodeID, error) {
	return testCluster, base.NodeID(3 + len(peers)), nil
}

func TestUninitialized(t *testing.T) {
	conn := dial(t, NewUninitialized(forming{}, "here:7400"))
	ctx, cluster := testContext(t), almanacv1.NewClusterClient(conn)
	_, getErr := almanacv1.NewKVClient(conn).Get(ctx, &almanacv1.GetRequest{})
	stream, err := almanacv1.NewKVClient(conn).Stream(ctx)
	if err != nil {
		t.Fatal(err)
	}
	_, streamErr := stream.Recv()
	_, publishErr := almanacv1.NewEventsClient(conn).Publish(ctx, &almanacv1.PublishRequest{})
	_, nodesErr := cluster.Nodes(ctx, &almanacv1.NodesRequest{})
	for _, err := range []error{getErr, streamErr, publishErr, nodesErr} {
		wantReason(t, err, fault.Uninitialized)
		if r := detail(t, err).Remedy; !strings.Contains(r, "almanac init --endpoints here:7400") {
			t.Errorf("the remedy is %q", r)
		}
	}
	if st, err := cluster.Status(ctx, &almanacv1.StatusRequest{}); err != nil || st.ClusterId != "" ||
		len(st.Problems) != 1 {
		t.Error(st, err)
	}
	if r, err := cluster.Init(ctx, &almanacv1.InitRequest{}); err != nil || r.ClusterId != testCluster.String() ||
		r.NodeId != 1 {
		t.Error(r, err)
	}
	if r, err := cluster.Join(ctx, &almanacv1.JoinRequest{Peers: []string{"there:7401"}}); err != nil ||
		r.ClusterId != testCluster.String() || r.NodeId != 4 {
		t.Error(r, err)
	}
}

// A large cluster is surveyed page by page, and the totals cover all pages.
func TestSurveySumsAllPages(t *testing.T) {
	r, many := threeNodes(), 9_000
	r.ranges = r.ranges[:2] // of topic orders
	at := func(i int) []byte { return keys.User(base.DefaultKeyspace, fmt.Appendf(nil, "%06d", i)) }
	for i := range many {
		r.ranges = append(r.ranges, base.RangeDescriptor{
			Range: base.RangeID(i + 100), Keyspace: base.DefaultKeyspace, Span: base.Span{Start: at(i), End: at(i + 1)},
		})
	}
	conn := serve(t, r, Limits{})
	list, err := almanacv1.NewKeyspacesClient(conn).List(testContext(t), &almanacv1.KeyspacesListRequest{})
	if err != nil || list.Keyspaces[0].Ranges != uint32(many) {
		t.Errorf("%v, %v", list, err)
	}
	topics, err := almanacv1.NewEventsClient(conn).ListTopics(testContext(t), &almanacv1.ListTopicsRequest{})
	if err != nil || topics.Topics[0].Ranges != 2 || topics.Topics[0].Bytes != 70 {
		t.Errorf("%v, %v", topics, err)
	}
	st, err := almanacv1.NewClusterClient(conn).Status(testContext(t), &almanacv1.StatusRequest{})
	if err != nil || st.Ranges != uint32(many+2) || st.RangesBelowTarget != uint32(many+1) ||
		!strings.Contains(strings.Join(st.Problems, "\n"),
			"ranges 100, 101, 102, 103, 104 and 8996 more have no known leader") {
		t.Errorf("%v, %v", st, err)
	}
}
