package placement

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/liveness"
	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func reporter(p *Placement) *liveness.Reporter {
	return &liveness.Reporter{
		Store: p.opts.Store, Node: func() base.NodeDescriptor { return p.opts.Bootstrap.Nodes[0] },
		Capacity: func() allocator.Capacity { return allocator.Capacity{} },
	}
}

// reports returns a function that has node 1 report, as it does every 300 ms.
func reports(t *testing.T, p *Placement) func() {
	r := reporter(p)
	return func() {
		t.Helper()
		h := r.Report()
		if err := r.Execute(in(p, func() *wire.HeartbeatReply { return p.term.applyReport(1, h) })); err != nil {
			t.Error(err)
		}
	}
}

func userKey(s string) []byte { return keys.User(base.DefaultKeyspace, []byte(s)) }

func (p *Placement) owner(key []byte) *base.RangeDescriptor {
	return in(p, func() *base.RangeDescriptor {
		if owners := p.term.view.Catalogue.Over(base.PointSpan(key)); len(owners) == 1 {
			return owners[0]
		}
		return &base.RangeDescriptor{}
	})
}

// serving waits until a range serves, and returns its state. Placement responds as soon as a new
// range's leader confirms a read, which can be just before that leader has applied its first entry.
func (p *Placement) serving(t *testing.T, id base.RangeID) (v *replica.Visible) {
	t.Helper()
	poll.True(t, fmt.Sprintf("a leader of range %d", id), func() bool {
		v = p.opts.Store.Replica(id)
		return v != nil && v.Serving
	})
	return v
}

// awaitRanges waits until every range of the catalogue serves. A test that sends one report needs
// that, because no later report would tell placement about a leader that was late.
func (p *Placement) awaitRanges(t *testing.T) {
	t.Helper()
	ranges := in(p, func() []*base.RangeDescriptor { return p.term.view.Catalogue.Ranges.All() })
	for _, d := range ranges {
		p.serving(t, d.Range)
	}
}

func TestSplit(t *testing.T) {
	p := lead(t)
	report := reports(t, p)
	if _, err := p.do(&wire.PlacementRequest{CreateTopic: &wire.CreateTopic{Name: "t", Partitions: 4}}); err != nil {
		t.Fatal(err)
	}
	split := func(key []byte, epoch uint64) ([2]base.RangeID, error) {
		reply, err := p.doFor(3*time.Second, &wire.PlacementRequest{Split: &wire.Split{Key: key, SpanEpoch: epoch}})()
		if err != nil {
			return [2]base.RangeID{}, err
		}
		return reply.Halves, nil
	}
	partition := func(n base.Partition) []byte { return keys.Partition(base.PartitionID{Topic: 1, Partition: n}) }
	for _, x := range []struct {
		what  string
		key   []byte
		epoch uint64
		want  [2]base.RangeID
		kind  fault.Kind
	}{
		{"a keyspace", userKey("m"), 1, [2]base.RangeID{2, 4}, 0},
		{"the same, as of before", userKey("m"), 1, [2]base.RangeID{2, 4}, 0},
		{"the same, as of now", userKey("m"), 2, [2]base.RangeID{}, fault.Invalid},
		{"at the start of the keyspace", userKey(""), 2, [2]base.RangeID{}, fault.Invalid},
		{"the system range", catalogue.ClusterKey(), 1, [2]base.RangeID{}, fault.Invalid},
		{"a topic", partition(2), 1, [2]base.RangeID{3, 5}, 0},
		{"at the start of a topic", partition(0), 2, [2]base.RangeID{}, fault.Invalid},
		{"at the start of a topic, as of before another split", partition(0), 1, [2]base.RangeID{}, fault.Invalid},
		{"at the start of the keyspace, as of before another split", userKey(""), 1, [2]base.RangeID{}, fault.Invalid},
		{"a topic that does not exist", keys.Partition(base.PartitionID{Topic: 9, Partition: 1}), 1, [2]base.RangeID{},
			fault.NotFound},
	} {
		p.awaitRanges(t)
		report()
		if got, err := split(x.key, x.epoch); got != x.want || fault.KindOf(err) != x.kind ||
			err != nil && fault.As(err).Remedy == "" {
			t.Errorf("%s: %v, %v", x.what, got, err)
		}
	}
	for id := range base.RangeID(5) {
		v, d := p.serving(t, id+1), in(p, func() *base.RangeDescriptor {
			return p.term.view.Catalogue.Range(id + 1)
		})
		if d == nil || string(d.Span.Start) != string(v.Descriptor.Span.Start) ||
			string(d.Span.End) != string(v.Descriptor.Span.End) ||
			d.SpanEpoch != v.Descriptor.SpanEpoch {
			t.Errorf("range %d is recorded as %+v", id+1, d)
		}
	}
	if _, err := p.do(&wire.PlacementRequest{DeleteTopic: &wire.DeleteTopic{Name: "t"}}); err != nil {
		t.Fatal(err)
	}
	if p.opts.Store.Replica(3) != nil || p.opts.Store.Replica(5) != nil {
		t.Error("a range of the deleted topic is left")
	}
}

// Placement may miss the response to a split, for example after a change of leader. It then learns
// of the split from the leaders of both halves. A range split from a deleted topic is deleted too.
func TestCatalogueFollowsLeaders(t *testing.T) {
	p := lead(t)
	report := reports(t, p)
	if _, err := p.do(&wire.PlacementRequest{CreateTopic: &wire.CreateTopic{Name: "t", Partitions: 4}}); err != nil {
		t.Fatal(err)
	}
	p.awaitRanges(t)
	split := func(r base.RangeID, key []byte, right base.RangeID) {
		env, err := command.Encode(command.Header{Kind: command.KindSplit, SpanEpoch: 1},
			&command.Split{Key: key, Right: right, ConfigEpoch: 1})
		if err != nil {
			t.Fatal(err)
		}
		done := make(chan error, 1)
		p.opts.Store.Propose(0, r, env, p.opts.Store.Clock().Mono().Add(10*time.Second),
			func(res command.Result, err error) {
				if err == nil && res.Rejection != nil {
					err = res.Rejection
				}
				done <- err
			})
		if err := <-done; err != nil {
			t.Fatal(err)
		}
	}
	split(base.DefaultRange, userKey("m"), 100)
	poll.True(t, "both halves in the catalogue", func() bool {
		report()
		return p.owner(userKey("z")).Range == 100 && p.owner(userKey("a")).SpanEpoch == 2
	})
	split(3, keys.Partition(base.PartitionID{Topic: 1, Partition: 2}), 101)
	if _, err := p.do(&wire.PlacementRequest{DeleteTopic: &wire.DeleteTopic{Name: "t"}}); err != nil {
		t.Fatal(err)
	}
	poll.True(t, "the end of both halves", func() bool {
		report()
		return p.opts.Store.Replica(3) == nil && p.opts.Store.Replica(101) == nil
	})
}

// A range was split from a deleted topic, and the other nodes destroyed their replicas before
// applying the split. The last replica cannot elect a leader, but is still destroyed.
func TestLastReplicaOfDeletedTopicIsDestroyed(t *testing.T) {
	p := lead(t)
	lonely := allocator.Replica{Range: 101, Replica: 2, SpanEpoch: 2, ConfigEpoch: 1}
	d := catalogue.NewRange(101, keys.PartitionSpan(9, 2, 4), 0, 9, []base.NodeID{1, 2, 3})
	d.SpanEpoch = 2
	number, described := uint64(0), []base.RangeDescriptor(nil)
	poll.True(t, "an order to remove the replica", func() bool {
		reply := in(p, func() *wire.HeartbeatReply {
			number++
			return p.term.applyReport(2, &wire.Heartbeat{
				Number: number, Full: number == 1, Replicas: []allocator.Replica{lonely}, Described: described,
			})
		})
		if slices.Contains(reply.Describe, 101) {
			described = []base.RangeDescriptor{d}
		}
		return slices.Contains(reply.Remove, wire.ReplicaRemove{Range: 101, Replica: 2})
	})
}
