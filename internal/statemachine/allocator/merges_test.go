package allocator

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// sharded returns a cluster of three nodes. Its default keyspace has ranges 10, 11 and so on, with
// automatic boundaries between them. The nodes take turns as their leaders.
func sharded(t *testing.T, ranges int) *simulated {
	s := simulate(t, 3, 0)
	s.SplitLoad, s.MergeAfter = 1000, time.Minute
	s.keyspace(func(*catalogue.Keyspace) {})
	var start []byte
	for i := range ranges {
		var end []byte
		if i < ranges-1 {
			end = []byte{byte('b' + i)}
		}
		d := catalogue.NewRange(base.RangeID(10+i), keys.UserSpan(base.DefaultKeyspace, start, end),
			base.DefaultKeyspace, 0, []base.NodeID{1, 2, 3})
		s.hold(t, d)
		if start = end; i > 0 {
			s.record(catalogue.AutomaticKey(d.Span.Start), catalogue.AutomaticTable.Encode(&catalogue.Automatic{}))
		}
		for j, r := range d.Replicas {
			s.set(r.Node, Replica{
				Range: d.Range, Replica: r.Replica, IsLeader: j == i%3, Term: 1, ConfigEpoch: 1, SpanEpoch: 1,
			})
		}
	}
	return s
}

func (s *simulated) record(key, value []byte) {
	if err := s.Catalogue.Put(key, value); err != nil {
		s.t.Fatal(err)
	}
}

func (s *simulated) keyspace(change func(*catalogue.Keyspace)) {
	k := catalogue.Keyspace{ID: base.DefaultKeyspace, Name: "default", Protocol: base.ProtocolRaft, SplitBytes: 64 << 20}
	change(&k)
	s.record(catalogue.KeyspaceKey(k.Name), catalogue.KeyspaceTable.Encode(&k))
}

// alter changes the report of a range's leader.
func (s *simulated) alter(id base.RangeID, change func(*Replica)) {
	node := s.Leader(id, s.now)
	r := s.replica(node, id)
	change(&r)
	s.set(node, r)
}

// passAfter returns a pass that runs after the given time, with all nodes that are up reporting.
func (s *simulated) passAfter(d time.Duration) *Pass {
	s.now = s.now.Add(d)
	for id, n := range s.Nodes {
		if !s.down[id] {
			n.LastHeard = s.now
		}
	}
	return s.Pass(s.now)
}

// firstMerges returns the first merges that are due within two minutes, and after how long.
func (s *simulated) firstMerges(meanwhile func(elapsed time.Duration)) (pairs string, after time.Duration) {
	for began := s.now; pairs == "" && after < 2*time.Minute; after = s.now.Sub(began) {
		meanwhile(after)
		for _, m := range s.passAfter(time.Second).Mergeable() {
			pairs += fmt.Sprintf("%d+%d ", m.Left, m.Right)
		}
	}
	return strings.TrimSpace(pairs), after
}

func TestMergeable(t *testing.T) {
	both := func(change func(*Replica)) func(*simulated) {
		return func(s *simulated) { s.alter(10, change); s.alter(11, change) }
	}
	for _, x := range []struct {
		name   string
		change func(*simulated)
		want   string
	}{
		{"small and quiet", both(func(r *Replica) { r.Live, r.Old, r.Load = 4<<20, 4<<20-1, 124 }), "10+11"},
		{"a quarter of the split size", both(func(r *Replica) { r.Live, r.Old = 4<<20, 4<<20 }), ""},
		{"a quarter of the split load", both(func(r *Replica) { r.Load = 125 }), ""},
		{"large on disk", both(func(r *Replica) { r.Bytes = 32 << 20 }), ""},
		{"of unknown size", both(func(r *Replica) { r.Uncounted = true }), ""},
		{"merges are off", func(s *simulated) { s.MergeAfter = 0 }, ""},
		{"a node is down", func(s *simulated) { s.down[3] = true }, ""},
		{"a user's boundary", func(s *simulated) {
			s.Catalogue.Delete(base.PointSpan(catalogue.AutomaticKey(s.Catalogue.Range(11).Span.Start)))
			s.record(catalogue.AutomaticKey([]byte("other")), catalogue.AutomaticTable.Encode(&catalogue.Automatic{}))
		}, ""},
	} {
		s := sharded(t, 2)
		x.change(s)
		if got, after := s.firstMerges(func(time.Duration) {}); got != x.want || after < time.Minute {
			t.Errorf("%s: %q merge after %v, want %q", x.name, got, after, x.want)
		}
	}
}

func TestBurstOfLoadRestartsMergeDelay(t *testing.T) {
	s := sharded(t, 2)
	got, after := s.firstMerges(func(elapsed time.Duration) {
		s.alter(10, func(r *Replica) {
			if r.Load = 0; elapsed == 30*time.Second {
				r.Load = 900
			}
		})
	})
	if got != "10+11" || after < 90*time.Second {
		t.Errorf("%q merge after %v", got, after)
	}
}

func TestAtMostFourDisjointMergesStart(t *testing.T) {
	if got, _ := sharded(t, 12).firstMerges(func(time.Duration) {}); got != "10+11 12+13 14+15 16+17" {
		t.Errorf("got %s", got)
	}
}

func TestMayMergeNamesTheObstacle(t *testing.T) {
	for want, change := range map[string]func(*simulated){
		"only Raft ranges": func(s *simulated) {
			s.keyspace(func(k *catalogue.Keyspace) { k.Protocol = base.ProtocolChain })
		},
		"needs every replica": func(s *simulated) { s.down[3] = true },
		"being restored":      func(s *simulated) { s.alter(11, func(r *Replica) { r.Restoring = true }) },
		"65 MiB together":     func(s *simulated) { s.alter(11, func(r *Replica) { r.Live = 65 << 20 }) },
	} {
		s := sharded(t, 2)
		change(s)
		_, err := s.passAfter(time.Minute).MayMerge(s.Catalogue.Range(10), s.Catalogue.Range(11))
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestHotRanges(t *testing.T) {
	s := sharded(t, 3)
	s.alter(10, func(r *Replica) { r.Load = 1000 })
	s.alter(11, func(r *Replica) { r.Load = 1100 })
	if hot := s.passAfter(time.Second).Hot(); len(hot) != 1 || hot[0].Range != 11 {
		t.Errorf("the hot ranges are %v", hot)
	}
	s.keyspace(func(k *catalogue.Keyspace) { k.SplitBytes = 0 })
	s.alter(11, func(r *Replica) { r.Load = 2000 })
	if hot := s.passAfter(time.Second).Hot(); len(hot) != 0 {
		t.Errorf("the keyspace never splits, but the hot ranges are %v", hot)
	}
}

func TestLeaderSwaps(t *testing.T) {
	for _, x := range []struct {
		name   string
		loads  map[base.RangeID]uint64 // node 1 leads ranges 10, 13 and 16
		change func(*simulated)
		swaps  int
	}{
		{"three busy ranges on a node", map[base.RangeID]uint64{10: 900, 13: 900, 16: 900}, nil, 2},
		{"one busy range", map[base.RangeID]uint64{10: 5000, 13: 100}, nil, 0},
		{"below the split load", map[base.RangeID]uint64{10: 500, 13: 500}, nil, 0},
		{"near the average", map[base.RangeID]uint64{10: 700, 13: 700, 11: 800, 12: 800}, nil, 0},
		{"balancing is off", map[base.RangeID]uint64{10: 900, 13: 900}, func(s *simulated) { s.NoRebalance = true }, 0},
	} {
		s := sharded(t, 9)
		if x.change != nil {
			x.change(s)
		}
		began, first := s.now, clock.Mono(0)
		for range 300 {
			if s.serve(x.loads) > 0 && first == 0 {
				first = s.now
			}
		}
		if s.steps != 2*x.swaps || first != 0 && first.Sub(began) < overloadDelay {
			t.Errorf("%s: %d transfers, the first after %v; want %d swaps", x.name, s.steps, first.Sub(began), x.swaps)
		}
		for id, n := range s.Nodes {
			if n.leaders != 3 || x.swaps > 0 && n.load != 900 {
				t.Errorf("%s: node %d leads %d ranges with a load of %d", x.name, id, n.leaders, n.load)
			}
		}
	}
}
