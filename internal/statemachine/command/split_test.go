package command

import (
	"reflect"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
)

func userKey(k string) []byte { return keys.User(base.DefaultKeyspace, []byte(k)) }

// The two halves together cover the original span, at a higher span epoch, and the new range starts
// from the state of the old one.
func TestSplit(t *testing.T) {
	v, st := newView(), newState()
	d := &st.Descriptor
	d.ConfigEpoch, d.Replicas = 4, []base.ReplicaDescriptor{{Node: 1, Replica: 101, Role: base.RoleVoter}}
	st.Replica, st.GCThreshold, st.Applied = 101, 50, base.LogMark{Index: 70, Term: 8}
	before := *st
	env := mustEncode(t, Header{Kind: KindSplit, SpanEpoch: 3}, &Split{Key: userKey("g"), Right: 6, ConfigEpoch: 4})
	res, err := Apply(v, st, env, Local{Respond: true})
	if err != nil || res.Rejection != nil {
		t.Fatalf("%+v, %v", res, err)
	}
	clear(env)
	left := before
	left.Descriptor.Span.End, left.Descriptor.SpanEpoch = userKey("g"), 4
	right := before
	right.Descriptor.Range, right.Descriptor.Span.Start, right.Descriptor.SpanEpoch = 6, userKey("g"), 4
	right.Applied = FirstMark
	if got, err := st.Inherit(v, res.Split); err != nil || !reflect.DeepEqual(got, &right) {
		t.Errorf("the right side is %+v, %v", got, err)
	}
	if !reflect.DeepEqual(st, &left) {
		t.Errorf("the left side is %+v", st)
	}
	if dump(t, v) != nil {
		t.Error("a split wrote something")
	}
	// What was made for the range before the split has no effect on either side.
	for name, state := range map[string]*State{"left": st, "right": &right} {
		for _, k := range []string{"a", "h"} {
			res, err := Apply(v, state, mustEncode(t, Header{Kind: KindTxn, SpanEpoch: 3, Timestamp: 200},
				putTxn(k, "1")), Local{Respond: true})
			if err != nil || fault.KindOf(res.Rejection) != fault.WrongRange {
				t.Errorf("an older put of %s on the %s: %+v, %v", k, name, res, err)
			}
		}
	}
}

// The new chain has the same replicas. Its head starts a new term, so its chain record gets its own
// epoch.
func TestSplitAChain(t *testing.T) {
	st := newState()
	st.Descriptor.Protocol, st.Descriptor.ConfigEpoch, st.Descriptor.Term = base.ProtocolChain, 9, 7
	res, err := Apply(newView(), st, mustEncode(t, Header{Kind: KindSplit, SpanEpoch: 3},
		&Split{Key: userKey("g"), Right: 6, ConfigEpoch: 9}), Local{Respond: true})
	if err != nil || res.Rejection != nil || res.Split.ConfigEpoch != 10 || res.Split.Term != 10 ||
		st.Descriptor.ConfigEpoch != 9 || st.Descriptor.Term != 7 {
		t.Errorf("%+v, %v: the left side is %+v, the right one %+v", res, err, st.Descriptor, res.Split)
	}
}

func TestSplitRejectsInvalidRequests(t *testing.T) {
	topic := base.RangeDescriptor{Range: 5, Topic: 7, SpanEpoch: 3, Span: keys.PartitionSpan(7, 2, 5)}
	partition := func(p base.Partition) []byte { return keys.Partition(base.PartitionID{Topic: 7, Partition: p}) }
	joint := newState().Descriptor
	joint.Replicas = []base.ReplicaDescriptor{
		{Node: 1, Replica: 1, Role: base.RoleOutgoing}, {Node: 2, Replica: 2, Role: base.RoleIncoming},
	}
	orphaned := newState().Descriptor
	orphaned.Replicas = []base.ReplicaDescriptor{
		{Node: 1, Replica: 1, Role: base.RoleServing}, {Node: 2, Replica: 2, Role: base.RoleOrphan},
	}
	for _, tt := range []struct {
		name  string
		d     base.RangeDescriptor
		epoch uint64
		s     Split
		want  fault.Kind
	}{
		{"at the start", newState().Descriptor, 3, Split{Key: userKey(""), Right: 6}, fault.Invalid},
		{"at the end", newState().Descriptor, 3, Split{Key: userKey("m"), Right: 6}, fault.WrongRange},
		{"outside", newState().Descriptor, 3, Split{Key: userKey("z"), Right: 6}, fault.WrongRange},
		{"to itself", newState().Descriptor, 3, Split{Key: userKey("g"), Right: 5}, fault.Invalid},
		{"to no range", newState().Descriptor, 3, Split{Key: userKey("g")}, fault.Invalid},
		{"older span epoch", newState().Descriptor, 2, Split{Key: userKey("g"), Right: 6}, fault.WrongRange},
		{"no span epoch", newState().Descriptor, 0, Split{Key: userKey("g"), Right: 6}, fault.WrongRange},
		{"other configuration", newState().Descriptor, 3, Split{Key: userKey("g"), Right: 6, ConfigEpoch: 1},
			fault.WrongRange},
		{"in a joint configuration", joint, 3, Split{Key: userKey("g"), Right: 6}, fault.Busy},
		{"while a node keeps data that was given up", orphaned, 3, Split{Key: userKey("g"), Right: 6}, fault.Invalid},
		{"in a partition", topic, 3, Split{Key: append(partition(3), 0), Right: 6}, fault.Invalid},
		{"at a topic's first partition", topic, 3, Split{Key: partition(2), Right: 6}, fault.Invalid},
		{"system", base.RangeDescriptor{
			Range: 1, Keyspace: base.SystemKeyspace, SpanEpoch: 3, Span: keys.KeyspaceSpan(base.SystemKeyspace),
		}, 3,
			Split{Key: keys.User(base.SystemKeyspace, []byte("k")), Right: 6}, fault.Invalid},
	} {
		st := &State{Descriptor: tt.d}
		res, err := Apply(newView(), st, mustEncode(t, Header{Kind: KindSplit, SpanEpoch: tt.epoch}, &tt.s),
			Local{Respond: true})
		if err != nil || res.Rejection == nil || res.Rejection.Kind != tt.want ||
			!reflect.DeepEqual(st.Descriptor, tt.d) {
			t.Errorf("%s: %+v, %v; the range is %+v", tt.name, res, err, st.Descriptor)
		}
	}
	st := &State{Descriptor: topic}
	res, err := Apply(newView(), st,
		mustEncode(t, Header{Kind: KindSplit, SpanEpoch: 3}, &Split{Key: partition(4), Right: 6}), Local{Respond: true})
	if err != nil || res.Rejection != nil || !reflect.DeepEqual(res.Split.Span, keys.PartitionSpan(7, 4, 5)) {
		t.Errorf("between partitions: %+v, %v", res, err)
	}
}

// A keyspace that is being deleted rejects new writes in all of its ranges, including one that has
// just been split off.
func TestSplitInheritsClosing(t *testing.T) {
	st := &State{
		Descriptor: base.RangeDescriptor{Range: 2, Span: keys.KeyspaceSpan(base.DefaultKeyspace)}, Closing: true,
	}
	right := st.Descriptor
	right.Range, right.Span.Start = 3, keys.User(base.DefaultKeyspace, []byte("m"))
	first, err := st.Inherit(newView(), &right)
	if err != nil || !first.Closing {
		t.Errorf("the new range begins with %+v, %v", first, err)
	}
}
