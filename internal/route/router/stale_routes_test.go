package router

import (
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// The cached leader outlives changes of the range's members. If that node has been shut down, it
// cannot redirect anyone, so only its first failure may cost an attempt.
func TestRouterForgetsALeaderThatLeftTheRange(t *testing.T) {
	bubble(t, func(t *testing.T, p *played) {
		p.r.routes.setLeader(5, 7)
		p.beginPut(0)
		p.fail(0, fault.New(fault.Unavailable, "node 7 cannot be reached"))
		pass(2 * maxPause)
		p.commit(1, 77)
		p.beginPut(0)
		p.commit(2, 78)
		if want := []base.NodeID{7, 2, 2}; !slices.Equal(p.tap.to, want) {
			t.Errorf("asked nodes %v, want %v", p.tap.to, want)
		}
	})
}

// The range has moved from nodes 2 and 3 to node 4, and neither of them is left to say so.
func TestRouterReloadsARouteWhoseNodesAreAllGone(t *testing.T) {
	for name, cluster := range map[string]store.Cluster{
		"removed":     {Members: []base.NodeID{1, 4, 9}},
		"silent":      {Members: []base.NodeID{1, 2, 3, 4, 9}, Silent: []base.NodeID{2, 3}},
		"one of each": {Members: []base.NodeID{1, 3, 4, 9}, Silent: []base.NodeID{3}},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(t *testing.T, p *played) {
				p.r.store.Learn(cluster)
				p.r.store.Learn(store.Cluster{Silent: cluster.Silent}) // later responses omit the members
				got, _ := p.beginPut(0)
				if len(p.tap.calls) != 2 || p.tap.calls[0].Range != base.SystemRange {
					t.Fatalf("the catalogue was not read: asked nodes %v", p.tap.to)
				}

				rt, _ := p.r.CachedRoute(keys.Partition(base.PartitionID{Topic: 1}))
				moved := desc(5, string(rt.Desc.Span.Start), string(rt.Desc.Span.End), 4)
				moved.ConfigEpoch = rt.Desc.ConfigEpoch + 1
				record := mvcc.KeyValue{Value: catalogue.RangeTable.Encode(&moved)}
				reply := wire.ReadReply{Results: []mvcc.RangeResult{{KVs: []mvcc.KeyValue{record}}}}
				p.reply(0, &wire.Reply{Body: reply.Append(nil)})
				p.fail(1, fault.New(fault.Unavailable, "the node cannot be reached"))
				pass(2 * maxPause)
				if len(p.tap.to) != 3 || p.tap.to[2] != 4 {
					t.Fatalf("asked nodes %v, want node 4 last", p.tap.to)
				}

				p.commit(2, 77)
				if len(*got) != 1 || (*got)[0] != (answer[base.Timestamp]{v: 77}) {
					t.Errorf("got %v", *got)
				}
			})
		})
	}
}

// A request that is already retrying reloads the route too, but only once.
func TestRetryReloadsARouteOnce(t *testing.T) {
	bubble(t, func(t *testing.T, p *played) {
		unreachable := fault.New(fault.Unavailable, "the node cannot be reached")
		p.beginPut(0)
		p.r.store.Learn(store.Cluster{Members: []base.NodeID{1, 9}})
		for range 4 {
			p.fail(len(p.tap.calls)-1, unreachable)
			pass(2 * maxPause)
		}
		lookups := 0
		for _, call := range p.tap.calls {
			if call.Range == base.SystemRange {
				lookups++
			}
		}
		if lookups != 1 {
			t.Errorf("the catalogue was read %d times, want once", lookups)
		}
		p.commit(len(p.tap.calls)-1, 77)
	})
}

// One live node can redirect a request, so a failover adds no load to the system range.
func TestRouterKeepsARouteWithALiveNode(t *testing.T) {
	bubble(t, func(t *testing.T, p *played) {
		p.r.store.Learn(store.Cluster{Members: []base.NodeID{1, 2, 3, 9}, Silent: []base.NodeID{2}})
		p.beginPut(0)
		if !slices.Equal(p.tap.to, []base.NodeID{3}) {
			t.Fatalf("asked nodes %v, want only node 3", p.tap.to)
		}
		p.commit(0, 77)
	})
}
