package replica

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

func splitAt(key []byte) []byte {
	env, err := command.Encode(command.Header{Kind: command.KindSplit, SpanEpoch: 1},
		&command.Split{Key: key, Right: 20, ConfigEpoch: 1})
	if err != nil {
		panic(err)
	}
	return env
}

// While the node cannot apply a split, it applies no later entry. Afterwards it applies them all.
func TestBlockedSplitIsAppliedLater(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	before := g.r.Visible()
	g.env.busy = true
	g.m.push(base.EntryCommand, g.m.st.Term, stamped(put("a", "1"), 500))
	at := g.m.push(base.EntryCommand, g.m.st.Term, splitAt(key("m")))
	g.m.push(base.EntryCommand, g.m.st.Term, stamped(put("a", "2"), 501)) // for the old span
	g.commit()
	if v := g.r.Visible(); v.Applied.Index != at.Index-1 || g.value("a") != "1" || v.Descriptor.SpanEpoch != 1 {
		t.Fatalf("the replica stands at %v, before the split at %v; a=%s", v.Applied, at, g.value("a"))
	}
	g.m.push(base.EntryNoop, g.m.st.Term, nil)
	g.commit()
	g.env.busy = false
	g.turn()
	v := g.r.Visible()
	if v.Applied.Index != at.Index+2 || g.value("a") != "1" || v.Descriptor.SpanEpoch != 2 ||
		string(v.Descriptor.Span.End) != string(key("m")) {
		t.Errorf("after the split: %+v, a=%s", v, g.value("a"))
	}
	if before.Descriptor.SpanEpoch != 1 || len(before.Descriptor.Span.End) != len(keys.KeyspaceSpan(2).End) {
		t.Errorf("what others read was changed: %+v", before.Descriptor)
	}
	if st := g.env.split; st == nil || st.Descriptor.Range != 20 || st.LastTimestamp != 500 ||
		st.Applied != command.FirstMark || !g.env.leads {
		t.Errorf("the new range begins with %+v", st)
	}
}

// A crash may roll the left range back to before a split without rolling back the right range.
func TestAReplayedSplitOverwritesNothing(t *testing.T) {
	g := newRig(t, userRange)
	later := &command.State{Descriptor: descriptor(20), Replica: 101, Applied: base.LogMark{Index: 99, Term: 9}}
	b := g.eng.NewBatch(false)
	g.must(b.Set(keys.RangeState(20), command.EncodeState(nil, later)))
	g.must(b.Commit(false))
	g.m.follow(102, beforeFirst.Index, splitAt(key("m")))
	g.commit()
	if st := g.env.split; st == nil || st.Applied.Index != 99 || g.env.leads {
		t.Errorf("the new range begins with %+v, leading: %v", st, g.env.leads)
	}
}

// If this node's replica of the new range was removed before the split, the split only deletes its
// data.
func TestASplitOfARemovedReplicaDeletesItsData(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	g.do(put("a", "1"), 500)
	g.do(put("z", "1"), 501)
	g.env.removed = true
	g.do(splitAt(key("m")), 0)
	if _, ok, _ := g.eng.Get(keys.RangeState(20)); ok || g.env.split != nil {
		t.Errorf("a removed replica is back: %+v", g.env.split)
	}
	if g.value("a") != "1" || g.value("z") != "" {
		t.Errorf("a=%s, z=%s", g.value("a"), g.value("z"))
	}
}

// A range's first split raises its feature level (K12).
func TestASplitRaisesTheFeatureLevel(t *testing.T) {
	g := newRig(t, userRange)
	g.r.state.FeatureLevel, g.r.opts.Features = 0, &Features{}
	g.serve()
	p, o := proposal(splitAt(key("m")))
	g.turn(p)
	g.commit()
	g.commit()
	if o.done != 1 || o.err != nil || g.env.split == nil || g.env.split.FeatureLevel != command.KindSplit.Level(0) {
		t.Errorf("the split was %v, and the new range begins with %+v", o, g.env.split)
	}
}

// Without a quorum, a split that must first raise the feature level fails at its deadline, like any
// other command.
func TestFeatureLevelRaiseHonorsDeadline(t *testing.T) {
	g := newRig(t, userRange)
	g.r.state.FeatureLevel = 0
	g.serve()
	p, o := proposal(splitAt(key("m")))
	p.Until = g.now.Add(time.Second)
	g.turn(p)
	g.tick(2 * time.Second)
	if o.done != 1 || fault.KindOf(o.err) != fault.Unavailable {
		t.Errorf("after its deadline, the split was %v", o)
	}
}

// The new range may have another leader before the old range's leader has applied the split, so no
// events are delivered in the meantime (R2).
func TestNothingIsDeliveredDuringSplit(t *testing.T) {
	g := newRig(t, topicRange)
	g.serve()
	g.m.lease = true
	g.do(createGroup(4), 500)
	open := func() (opened bool) {
		g.turn(&SessionOpen{Gateway: 3,
			Request: wire.SessionOpen{Session: 9, Topic: topic, Partitions: []base.Partition{0}, Group: 4, Granted: 10},
			Done:    func(_ wire.SessionOpened, err error) { opened = err == nil }})
		return opened
	}
	if !open() {
		t.Fatal("no session")
	}
	p, o := proposal(splitAt(keys.Partition(base.PartitionID{Topic: topic, Partition: 1})))
	g.turn(p)
	if n := len(g.env.outs); n == 0 || g.env.outs[n-1].End == nil {
		t.Fatal("the session goes on after a split was appended")
	}
	g.env.outs = nil
	held := false
	g.turn(&SessionOpen{Gateway: 3,
		Request: wire.SessionOpen{Session: 10, Topic: topic, Partitions: []base.Partition{0}, Group: 4, Granted: 10},
		Done:    func(_ wire.SessionOpened, err error) { held = err == nil }})
	if held {
		t.Error("a session was opened during a split")
	}
	g.commit()
	if o.done != 1 || o.result.Split == nil || !held {
		t.Errorf("the split was %v; the session that waited is open: %v", o, held)
	}
	if len(g.r.partitions) != 1 {
		t.Errorf("it fires the events of %v", g.r.partitions)
	}
}

func stamped(env []byte, at base.Timestamp) []byte {
	command.SetTimestamp(env, at)
	return env
}

// Installing a snapshot that includes a split deletes the data that now belongs to the new range.
func TestSnapshotAfterSplitDeletesSplitOffData(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	g.do(put("a", "1"), 500)
	g.do(put("z", "1"), 501)
	g.m.follow(102, g.m.st.LastIndex)
	mark := base.LogMark{Index: 99, Term: 9}
	s, _ := g.arrived(mark, mark)
	s.State.Descriptor.Span.End, s.State.Descriptor.SpanEpoch = key("m"), 2
	g.turn(s)
	if v := g.r.Visible(); v.Applied != mark || g.value("a") != "1" || g.value("z") != "" {
		t.Errorf("at %v: a=%s, z=%s", v.Applied, g.value("a"), g.value("z"))
	}
}
