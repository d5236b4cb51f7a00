package store

import (
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// A command that this version does not know would stop every replica that applies it, so the leader
// never appends it.
func TestUnknownCommandsAreNotAppended(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.found()
	c.put("a", "1")
	leader := c.leader(base.DefaultRange)
	last := leader.store.Replica(base.DefaultRange).Last
	env, err := command.Encode(command.Header{Kind: command.KindNoop, SpanEpoch: 1}, nil)
	if err != nil {
		t.Fatal(err)
	}
	env[1] = 200 // its kind
	_, err = await(t, func(done func([]byte, error)) {
		leader.peers.Call(leader.id, wire.MethodPropose, base.DefaultRange, env, patience, done)
	})
	if fault.KindOf(err) != fault.Unimplemented {
		t.Errorf("got %v", err)
	}
	c.put("a", "2")
	if now := leader.store.Replica(base.DefaultRange).Last; now != last+1 {
		t.Errorf("the log ends at %d, then at %d after one more write", last, now)
	}
}

// A node that cannot serve a request returns routing hints: the target range, and the local ranges
// that contain the requested keys (R5).
func TestErrorsNameTheRanges(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.found()
	c.split("m", 5)
	c.split("t", 6)
	topic := descriptor(7, 0, 1)
	topic.Topic, topic.Span = 1, keys.PartitionSpan(1, 0, 1)
	c.create(topic)
	m := c.leader(base.DefaultRange)
	c.leader(7)
	call := func(method wire.Method, r base.RangeID, body []byte) *fault.Error {
		b, err := await(t, func(done func([]byte, error)) { m.peers.Call(1, method, r, body, patience, done) })
		if err == nil && method == wire.MethodPropose {
			res, bad := command.DecodeResult(b)
			if bad != nil {
				t.Fatal(bad)
			}
			err = res.Outcome(nil)
		}
		return fault.As(err)
	}
	read := &wire.ReadRequest{Local: true, Reads: []wire.Read{{Span: base.PointSpan(key("z"))}}}
	session := &wire.SessionOpen{Session: 1, Topic: 1, Partitions: []base.Partition{1}, Group: 1}
	for name, x := range map[string]struct {
		f    *fault.Error
		kind fault.Kind
		want []base.RangeID
	}{
		"write of a key beyond the range": {call(wire.MethodPropose, base.DefaultRange, putEnvelope(t, "z", "1")),
			fault.WrongRange, []base.RangeID{6, base.DefaultRange}},
		"write into a range of the past": {call(wire.MethodPropose, 9, putEnvelope(t, "z", "1")), fault.RangeNotFound,
			[]base.RangeID{6}},
		"read of a key beyond the range": {call(wire.MethodRead, base.DefaultRange, read.Append(nil)),
			fault.WrongRange, []base.RangeID{6, base.DefaultRange}},
		"session beyond the range": {call(wire.MethodSessionOpen, 7, session.Append(nil)), fault.WrongRange,
			[]base.RangeID{7}},
		"question for a range elsewhere": {call(wire.MethodReadIndex, 9, (&wire.ReadIndex{}).Append(nil)),
			fault.RangeNotFound, nil},
	} {
		var got []base.RangeID
		if x.f != nil {
			for _, d := range x.f.Routes {
				got = append(got, d.Range)
			}
		}
		if fault.KindOf(x.f) != x.kind || !slices.Equal(got, x.want) || len(got) > 0 && x.f.Leader != 1 {
			t.Errorf("%s: %v with routes %v, led by %v", name, x.f, got, x.f)
		}
	}
}
