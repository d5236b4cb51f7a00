package grpcapi

import (
	"context"
	"fmt"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// manyGroups are the groups of any topic.
type manyGroups struct {
	Groups
	names []string
}

func (manyGroups) RetryLimit(*timeline.Policy) uint32 { return 0 }

func (g manyGroups) List(context.Context, string) (list []catalogue.Group, err error) {
	list = append(list, catalogue.Group{Name: "deleted", Deleted: true})
	for _, name := range g.names {
		list = append(list, catalogue.Group{Name: name})
	}
	return list, nil
}

// Each list is paginated on request, and complete otherwise. The server filters by name.
func TestListsHavePages(t *testing.T) {
	const many, rows = 450, 200
	r := threeNodes()
	r.topics, r.ranges, r.reports = nil, nil, nil
	var groups manyGroups
	for i := range many {
		name, start := fmt.Sprintf("Thing%03d", many-1-i), keys.User(base.DefaultKeyspace, fmt.Appendf(nil, "%03d", i))
		groups.names = append(groups.names, name)
		r.topics = append(r.topics, catalogue.Topic{ID: base.TopicID(i + 1), Name: name, Partitions: 1})
		r.ranges = append(r.ranges, base.RangeDescriptor{
			Range: base.RangeID(i + 1), Keyspace: base.DefaultKeyspace,
			Span: base.Span{Start: start, End: append(start, 0)},
		})
		r.reports = append(r.reports, wire.NodeReport{Node: base.NodeDescriptor{Node: base.NodeID(many - i)}})
		r.operators = append(r.operators,
			wire.Operator{Operator: allocator.Operator{Range: base.RangeID(i + 1), Runs: true}})
	}
	o := with(r, Options{Cluster: testCluster, Groups: groups})
	conn, ctx := dial(t, New(o)), testContext(t)
	events, cluster, all := almanacv1.NewEventsClient(conn), almanacv1.NewClusterClient(conn),
		almanacv1.NewGroupsClient(conn)

	// Each returns how many things a page has, how many there are in all, and where the next page
	// begins.
	var page []byte
	for name, req := range map[string]func(limit uint32, after string) (n int, total uint32, last string){
		"topics": func(limit uint32, after string) (int, uint32, string) {
			a, err := events.ListTopics(ctx, &almanacv1.ListTopicsRequest{Contains: "hING", After: after, Limit: limit})
			if err != nil {
				t.Fatal(err)
			}
			return len(a.Topics), a.Total, a.Topics[len(a.Topics)-1].Name
		},
		"groups": func(limit uint32, after string) (int, uint32, string) {
			a, err := all.List(ctx, &almanacv1.GroupsListRequest{
				Topic: "Thing001", Contains: "hING", After: after, Limit: limit,
			})
			if err != nil {
				t.Fatal(err)
			}
			return len(a.Groups), a.Total, a.Groups[len(a.Groups)-1].Name
		},
		"nodes": func(limit uint32, after string) (int, uint32, string) {
			var id uint64
			_, _ = fmt.Sscan(after, &id)
			a, err := cluster.Nodes(ctx, &almanacv1.NodesRequest{After: id, Limit: limit})
			if err != nil {
				t.Fatal(err)
			}
			return len(a.Nodes), a.Total, fmt.Sprint(a.Nodes[len(a.Nodes)-1].NodeId)
		},
		"ranges": func(limit uint32, after string) (int, uint32, string) {
			if after == "" {
				page = nil
			}
			a, err := cluster.Ranges(ctx, &almanacv1.RangesRequest{Page: page, Limit: limit})
			if err != nil {
				t.Fatal(err)
			}
			page = a.Next
			return len(a.Ranges), many, "next"
		},
	} {
		if n, total, _ := req(0, ""); n != many || total != many {
			t.Errorf("%s: %d of %d without a limit", name, n, total)
		}
		after := ""
		for _, want := range []int{rows, rows, many - 2*rows} {
			n, total, last := req(rows, after)
			if n != want || total != many {
				t.Errorf("%s: a page has %d of %d, want %d", name, n, total, want)
			}
			after = last
		}
	}
	some, err := events.ListTopics(ctx, &almanacv1.ListTopicsRequest{Contains: "44"})
	if err != nil || len(some.Topics) != 14 || some.Total != 14 || some.Topics[0].Name != "Thing044" {
		t.Errorf("%v, %v", some, err)
	}
	if gone, err := events.ListTopics(ctx, &almanacv1.ListTopicsRequest{After: "Thing0445", Limit: 1}); err != nil ||
		len(gone.Topics) != 1 || gone.Topics[0].Name != "Thing045" {
		t.Errorf("behind a topic that was deleted: %v, %v", gone, err)
	}
	if few, err := cluster.Operators(ctx, &almanacv1.OperatorsRequest{Limit: 10}); err != nil ||
		len(few.Operators) != 10 || few.Total != many {
		t.Errorf("%v, %v", few, err)
	}
	spaces, err := almanacv1.NewKeyspacesClient(conn).
		List(ctx, &almanacv1.KeyspacesListRequest{After: "default", Limit: 1})
	if err != nil || len(spaces.Keyspaces) != 1 || spaces.Keyspaces[0].Name != "other" || spaces.Total != 3 {
		t.Errorf("%v, %v", spaces, err)
	}
}
