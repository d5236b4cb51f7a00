package catalogue

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
)

// The in-memory copy reflects the puts and deletes in the system range.
func TestMemoryMirrorsPutsAndDeletes(t *testing.T) {
	m := NewMemory()
	b := Bootstrap{Cluster: base.ClusterID{1}, Nodes: []base.NodeDescriptor{{Node: 1, Peer: "a"}, {Node: 2, Peer: "b"}}}
	for _, r := range b.Records() {
		if err := m.Put(r.Key, r.Value); err != nil {
			t.Fatal(err)
		}
	}
	want := Counters{Node: 3, Range: base.DefaultRange + 1, Topic: 1, Group: 1}
	if m.Counters != want || m.Nodes.Len() != 2 || m.Nodes.Get(NodeKey(2)).Peer != "b" ||
		m.Nodes.Get(NodeKey(3)) != nil {
		t.Errorf("%+v, %d nodes", m.Counters, m.Nodes.Len())
	}
	if d := m.Range(base.DefaultRange); len(m.Ranges.All()) != 2 || d == nil || d.Keyspace != base.DefaultKeyspace {
		t.Errorf("%+v", m.Ranges.All())
	}
	if err := m.Put(TopicKey("x"), []byte{99}); err == nil {
		t.Error("a broken record was taken")
	}
	// One range's record takes another's key, and the other one moves to a new key.
	left, right := *m.Range(base.DefaultRange), *m.Range(base.DefaultRange)
	right.Range, right.Span.Start = 9, append(left.Span.Start, 'm')
	left.Span.End = right.Span.Start
	for _, d := range []base.RangeDescriptor{left, right} {
		if err := m.Put(RangeKey(d.Span), RangeTable.Encode(&d)); err != nil {
			t.Fatal(err)
		}
	}
	if l, r := m.Range(base.DefaultRange), m.Range(9); l == nil ||
		r == nil || string(l.Span.End) != string(r.Span.Start) {
		t.Errorf("%+v, %+v", l, r)
	}
	m.Delete(base.PointSpan(RangeKey(right.Span)))
	if m.Range(9) != nil || m.Ranges.Len() != 2 {
		t.Errorf("%+v", m.Ranges.All())
	}
	m.Delete(RangesSpan())
	if m.Range(base.DefaultRange) != nil || m.Ranges.Len() != 0 || m.Nodes.Len() != 2 {
		t.Errorf("%+v", m.Ranges.All())
	}
}
