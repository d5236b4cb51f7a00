package grpcapi

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// A client receives the whole route table, in several responses if it is large, and then only the
// changes.
func TestRoutesSendsTableThenChanges(t *testing.T) {
	r := &routes{reports: []wire.NodeReport{{Node: base.NodeDescriptor{Node: 1, Address: "one:7400"}, Alive: true}}}
	key := func(i int) []byte { return keys.User(base.DefaultKeyspace, fmt.Appendf(nil, "%05d", i)) }
	for i := range maxRoutesPerResponse + 100 { // more than one page
		r.ranges = append(r.ranges, base.RangeDescriptor{
			Range: base.RangeID(i + 1), Keyspace: base.DefaultKeyspace, SpanEpoch: 1,
			Span: base.Span{Start: key(i), End: key(i + 1)},
		})
	}
	s := New(with(r, Options{Node: node{}}))
	f := routeWatcher{wanted: []routeOwner{everyOwner}, known: make(map[uint64]*almanacv1.Route)}
	defer s.cluster.table.follow(f.wanted)()
	follow := func() (got []*almanacv1.RoutesResponse) {
		t.Helper()
		s.cluster.table.staleAt = time.Time{}
		list, nodes, err := s.cluster.table.load(t.Context(), s.cluster)
		if err == nil {
			err = f.sendChanges(list, nodes, func(m *almanacv1.RoutesResponse) error {
				got = append(got, m)
				return nil
			})
		}
		if err != nil {
			t.Fatal(err)
		}
		return got
	}
	first := follow()
	if len(first) != 2 || len(first[0].Changed) != maxRoutesPerResponse || first[0].Complete ||
		len(first[1].Changed) != 100 ||
		!first[1].Complete ||
		len(first[0].Nodes) != 1 || string(first[0].Changed[1].Start) != "00001" {
		t.Fatalf("%d responses", len(first))
	}
	if again := follow(); len(again) != 0 {
		t.Errorf("nothing changed, and the client got %v", again)
	}
	r.ranges = r.ranges[:len(r.ranges)-1]
	r.ranges[7].SpanEpoch++
	r.reports[0].Node.Address = "moved:7400"
	if m := follow(); len(m) != 1 || len(m[0].Changed) != 1 || m[0].Changed[0].RangeId != 8 ||
		len(m[0].Gone) != 1 || m[0].Nodes[0].Address != "moved:7400" {
		t.Errorf("got %v", m)
	}
}

// Routes with long boundary keys are split into messages that fit the default receive limit.
func TestRoutesBetweenLongKeys(t *testing.T) {
	list := make([]*almanacv1.Route, maxRoutesPerResponse-1)
	for i := range list {
		list[i] = &almanacv1.Route{RangeId: uint64(i + 1), Start: make([]byte, 4<<10), End: make([]byte, 4<<10)}
	}
	f, got := routeWatcher{wanted: []routeOwner{everyOwner}, known: make(map[uint64]*almanacv1.Route)}, 0
	if err := f.sendChanges(list, nil, func(m *almanacv1.RoutesResponse) error {
		if got += len(m.Changed); proto.Size(m) > 4<<20 {
			t.Errorf("a response of %d bytes", proto.Size(m))
		}
		return nil
	}); err != nil || got != len(list) {
		t.Errorf("%d routes, %v", got, err)
	}
}

func TestRoutesOfAKeyspace(t *testing.T) {
	r := &routes{
		ranges: []base.RangeDescriptor{
			{Range: 1, Keyspace: base.SystemKeyspace, Span: keys.KeyspaceSpan(base.SystemKeyspace)},
			{Range: 2, Keyspace: base.DefaultKeyspace, Span: keys.KeyspaceSpan(base.DefaultKeyspace)},
		},
	}
	cluster := almanacv1.NewClusterClient(serve(t, r, Limits{}))
	ctx, cancel := context.WithCancel(testContext(t))
	defer cancel()
	get := func(keyspace string) (*almanacv1.RoutesResponse, error) {
		stream, err := cluster.Routes(ctx, &almanacv1.RoutesRequest{Keyspace: keyspace})
		if err != nil {
			return nil, err
		}
		return stream.Recv()
	}
	for keyspace, want := range map[string]int{"": 2, "default": 1, "other": 0} {
		if m, err := get(keyspace); err != nil || len(m.Changed) != want || !m.Complete {
			t.Errorf("%q: %v, %v", keyspace, m, err)
		}
	}
	_, err := get("nonsense")
	wantReason(t, err, fault.NotFound)
}

// Clients that wait for a failing refresh of the route table share its error, instead of each
// retrying in sequence.
func TestRouteTableCachesFailedRefresh(t *testing.T) {
	r := &routes{broken: fault.New(fault.Unavailable, "no leader")}
	s := New(with(r, Options{Node: node{}}))
	gone, leave := context.WithCancel(t.Context())
	leave()
	if _, _, err := s.cluster.table.load(gone, s.cluster); err == nil || !s.cluster.table.staleAt.IsZero() {
		t.Errorf("what a caller gets that has gone holds for others: %v", err)
	}
	for range 2 {
		if _, _, err := s.cluster.table.load(t.Context(), s.cluster); err == nil {
			t.Error("a look succeeded, or was made again at once")
		}
		r.broken = nil
	}
}

// A node loads only the routes that its clients use, and loads more as soon as a client asks.
func TestRouteTableHoldsOnlyFollowedRanges(t *testing.T) {
	r := &routes{ranges: []base.RangeDescriptor{
		{Range: 1, Keyspace: base.SystemKeyspace, Span: keys.KeyspaceSpan(base.SystemKeyspace)},
		{Range: 2, Keyspace: base.DefaultKeyspace, Span: keys.KeyspaceSpan(base.DefaultKeyspace)},
	}}
	s := New(with(r, Options{Node: node{}})).cluster
	want := func(ids ...uint64) {
		t.Helper()
		list, _, err := s.table.load(t.Context(), s)
		if !slices.EqualFunc(list, ids, func(r *almanacv1.Route, id uint64) bool { return r.RangeId == id }) || err != nil {
			t.Errorf("the table has %v, want the ranges %v: %v", list, ids, err)
		}
	}
	s.table.follow([]routeOwner{{keyspace: "default"}, {topic: "missing"}})
	want(2)
	stop := s.table.follow([]routeOwner{everyOwner})
	want(1, 2)
	stop()
	s.table.staleAt = time.Time{}
	want(2)
}
