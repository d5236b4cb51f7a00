package command

import (
	"bytes"
	"errors"
	"reflect"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/memengine"
	"github.com/almanacdb/almanac/internal/test/property"
)

func newView() storage.View { return memengine.New(memengine.Options{}).NewBatch(true) }

// newState returns the state of range 5, which owns the default keyspace up to "m".
func newState() *State {
	return &State{
		Descriptor: base.RangeDescriptor{
			Range: 5, SpanEpoch: 3, Span: keys.UserSpan(base.DefaultKeyspace, nil, []byte("m")),
		},
		LastTimestamp: 100, Clock: 110, FeatureLevel: 1,
	}
}

func point(k string) base.Span { return base.PointSpan(keys.User(base.DefaultKeyspace, []byte(k))) }

func putTxn(k, v string) *mvcc.Txn {
	return &mvcc.Txn{Then: []mvcc.Op{{Kind: mvcc.OpPut, Span: point(k), Value: []byte(v)}}}
}

func readTxn(k string, at base.Timestamp) *mvcc.Txn {
	return &mvcc.Txn{Then: []mvcc.Op{{Kind: mvcc.OpRange, Span: point(k), Range: mvcc.RangeOptions{At: at}}}}
}

type fataler interface {
	Helper()
	Fatal(args ...any)
}

func dump(t fataler, r storage.Reader) []string {
	t.Helper()
	it, err := r.NewIter(nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer it.Close()
	var out []string
	for ok := it.First(); ok; ok = it.Next() {
		v, err := it.Value()
		if err != nil {
			t.Fatal(err)
		}
		out = append(out, string(it.Key())+"="+string(v))
	}
	return out
}

// A command that is fenced off changes no state at all.
func TestFencedCommandChangesNothing(t *testing.T) {
	wide := &mvcc.Txn{Then: []mvcc.Op{{Kind: mvcc.OpRange, Span: keys.KeyspaceSpan(base.DefaultKeyspace)}}}
	elseOutside := putTxn("a", "1")
	elseOutside.Else = putTxn("z", "1").Then
	compareOutside := putTxn("a", "1")
	compareOutside.Compares = []mvcc.Compare{{Span: point("z")}}
	outside := &timeline.Publish{Batches: []timeline.Batch{{Partition: base.PartitionID{Topic: 1}}}}
	tests := map[string]struct {
		h    Header
		body any
		want fault.Kind
	}{
		"older span epoch": {Header{Kind: KindTxn, SpanEpoch: 2, Timestamp: 200}, putTxn("a", "1"),
			fault.WrongRange},
		"newer span epoch": {Header{Kind: KindTxn, SpanEpoch: 4, Timestamp: 200}, putTxn("a", "1"),
			fault.WrongRange},
		"no span epoch":          {Header{Kind: KindTxn, Timestamp: 200}, putTxn("a", "1"), fault.WrongRange},
		"letters, no span epoch": {Header{Kind: KindDeadLetters}, &timeline.DeadLetterOp{}, fault.WrongRange},
		"epoch of an advance":    {Header{Kind: KindAdvance, SpanEpoch: 4, Time: 200}, nil, fault.WrongRange},
		"write outside": {Header{Kind: KindTxn, SpanEpoch: 3, Timestamp: 200}, putTxn("m", "1"),
			fault.WrongRange},
		"read outside":        {Header{Kind: KindTxn, SpanEpoch: 3, Timestamp: 200}, wide, fault.WrongRange},
		"else branch outside": {Header{Kind: KindTxn, SpanEpoch: 3, Timestamp: 200}, elseOutside, fault.WrongRange},
		"compare outside": {Header{Kind: KindTxn, SpanEpoch: 3, Timestamp: 200}, compareOutside,
			fault.WrongRange},
		"partition outside": {Header{Kind: KindPublish, SpanEpoch: 3, Timestamp: 200}, outside, fault.WrongRange},
		"stamp of before":   {Header{Kind: KindTxn, SpanEpoch: 3, Timestamp: 99}, putTxn("a", "1"), fault.Restamp},
		"last stamp again": {Header{Kind: KindTxn, SpanEpoch: 3, Timestamp: 100, Time: 300}, putTxn("a", "1"),
			fault.Restamp},
		"restamped group": {Header{Kind: KindCreateGroup, SpanEpoch: 3, Timestamp: 100}, &timeline.CreateGroup{},
			fault.Restamp},
		"no stamp": {Header{Kind: KindTxn, SpanEpoch: 3, Time: 300}, putTxn("a", "1"), fault.Invalid},
		"publish, no stamp": {Header{Kind: KindPublish, SpanEpoch: 3, Time: 300}, &timeline.Publish{},
			fault.Invalid},
		"unstamped with stamp": {Header{Kind: KindSettle, SpanEpoch: 3, Timestamp: 300}, &timeline.Settle{},
			fault.Invalid},
		"stamp too high": {Header{Kind: KindTxn, SpanEpoch: 3, Timestamp: base.MaxTimestamp + 1},
			putTxn("a", "1"), fault.Invalid},
		"time too high": {Header{Kind: KindAdvance, SpanEpoch: 3, Time: base.MaxTimestamp + 1}, nil,
			fault.Invalid},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			v, st := newView(), newState()
			res, err := Apply(v, st, mustEncode(t, tt.h, tt.body), Local{Respond: true})
			if err != nil || res.Rejection == nil || res.Rejection.Kind != tt.want {
				t.Fatalf("got %+v, %v; want refusal %v", res, err, tt.want)
			}
			if !reflect.DeepEqual(st, newState()) || dump(t, v) != nil {
				t.Errorf("a refused command changed the state: %+v, %q", st, dump(t, v))
			}
			if res.Clock != 110 || res.Timestamp != 0 || res.Rejection.Range != 5 {
				t.Errorf("result %+v", res)
			}
		})
	}
}

// Commands that the leader proposes itself apply to the range's current span.
func TestLeaderCommandsNeedNoSpanEpoch(t *testing.T) {
	for _, env := range [][]byte{
		mustEncode(t, Header{Kind: KindAdvance, Time: 200}, nil),
		mustEncode(t, Header{Kind: KindSetBound}, &SetBound{Bound: 5}),
	} {
		if res, err := Apply(newView(), newState(), env, Local{Respond: true}); err != nil || res.Rejection != nil {
			t.Errorf("got %+v, %v", res, err)
		}
	}
}

// A replica must not skip a command that a newer version wrote, because the other replicas apply
// it.
func TestUnknownCommandsAreFatal(t *testing.T) {
	for name, patch := range map[string]func(env []byte){
		"kind":    func(env []byte) { env[offKind] = byte(len(kinds)) },
		"version": func(env []byte) { env[offVersion] = maxVersion + 1 },
		"format":  func(env []byte) { env[offFormat] = envelopeFormat + 1 },
	} {
		v, st := newView(), newState()
		env := mustEncode(t, Header{Kind: KindTxn, SpanEpoch: 3, Timestamp: 200}, putTxn("a", "1"))
		patch(env)
		_, err := Apply(v, st, append(env, "a body of a later version"...), Local{Respond: true})
		if f := fault.As(err); f == nil || f.Kind != fault.Unimplemented || f.Remedy == "" {
			t.Errorf("%s: got %v", name, err)
		}
		if !reflect.DeepEqual(st, newState()) || dump(t, v) != nil {
			t.Errorf("%s: the state changed: %+v, %q", name, st, dump(t, v))
		}
	}
}

// Only some kinds of command advance the range clock and the last timestamp (E2, T3).
func TestApplyRaisesClockAndLastTimestamp(t *testing.T) {
	tests := map[string]struct {
		h                Header
		body             any
		clock, lastStamp base.Timestamp
	}{
		"stamp above the clock": {Header{Kind: KindTxn, SpanEpoch: 3, Timestamp: 200}, putTxn("a", "1"), 200, 200},
		"stamp below the clock": {Header{Kind: KindTxn, SpanEpoch: 3, Timestamp: 105}, putTxn("a", "1"), 110, 105},
		"stamp and a higher time": {Header{Kind: KindTxn, SpanEpoch: 3, Timestamp: 200, Time: 300}, putTxn("a", "1"),
			300, 200},
		"publish": {Header{Kind: KindPublish, SpanEpoch: 3, Timestamp: 200}, &timeline.Publish{},
			200, 200},
		"group": {Header{Kind: KindCreateGroup, SpanEpoch: 3, Timestamp: 200},
			&timeline.CreateGroup{Group: 1, Start: timeline.Start{Rule: timeline.StartLatest}}, 200, 200},
		"advance":      {Header{Kind: KindAdvance, SpanEpoch: 3, Time: 200}, nil, 200, 100},
		"late advance": {Header{Kind: KindAdvance, SpanEpoch: 3, Time: 50}, nil, 110, 100},
		"ack":          {Header{Kind: KindSettle, SpanEpoch: 3, Time: 200}, &timeline.Settle{}, 200, 100},
		"no-op":        {Header{Kind: KindNoop, SpanEpoch: 3, Time: 200}, nil, 110, 100},
		"bound": {Header{Kind: KindSetBound, SpanEpoch: 3, Time: 200}, &SetBound{Bound: 900},
			110, 100},
		"feature": {Header{Kind: KindRaiseFeature, SpanEpoch: 3, Time: 200}, &RaiseFeature{Level: 1},
			200, 100},
		"refused body still counts": {Header{Kind: KindTxn, SpanEpoch: 3, Timestamp: 200}, readTxn("a", 300), 200, 200},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			st := newState()
			res, err := Apply(newView(), st, mustEncode(t, tt.h, tt.body), Local{Respond: true})
			if err != nil || st.Clock != tt.clock || st.LastTimestamp != tt.lastStamp || res.Clock != tt.clock {
				t.Errorf("clock %d, last stamp %d, result %+v, %v; want %d, %d",
					st.Clock, st.LastTimestamp, res, err, tt.clock, tt.lastStamp)
			}
		})
	}
}

func TestApplyReturnsTxnResult(t *testing.T) {
	v, st := newView(), newState()
	apply := func(ts base.Timestamp, txn *mvcc.Txn) Result {
		t.Helper()
		res, err := Apply(v, st, mustEncode(t, Header{Kind: KindTxn, SpanEpoch: 3, Timestamp: ts}, txn),
			Local{Respond: true})
		if err != nil {
			t.Fatal(err)
		}
		return res
	}
	if res := apply(200, putTxn("a", "1")); res.Timestamp != 200 || !res.Txn.Succeeded {
		t.Errorf("put: %+v", res)
	}
	apply(300, putTxn("a", "2"))
	kv := apply(400, readTxn("a", 200)).Txn.Ops[0].Range.KVs[0]
	if string(kv.Value) != "1" || kv.ModRevision != 200 {
		t.Errorf("read at 200: %+v", kv)
	}
	st.GCThreshold = 300
	if res := apply(500, readTxn("a", 200)); fault.KindOf(res.Rejection) != fault.Compacted ||
		res.Txn != nil || res.Timestamp != 0 {
		t.Errorf("read below the horizon: %+v", res)
	}
	if st.LastTimestamp != 500 {
		t.Errorf("last stamp %d after a refused body", st.LastTimestamp)
	}
}

func TestSetGCThreshold(t *testing.T) {
	own := newState().Descriptor.Span
	for name, tt := range map[string]struct {
		body SetGCThreshold
		time base.Timestamp
		want fault.Kind
		now  base.Timestamp
	}{
		"raise":             {SetGCThreshold{own, 100}, 0, 0, 100},
		"at the clock":      {SetGCThreshold{own, 110}, 0, 0, 110},
		"time comes first":  {SetGCThreshold{own, 150}, 150, 0, 150},
		"lower":             {SetGCThreshold{own, 10}, 0, 0, 50},
		"the same":          {SetGCThreshold{own, 50}, 0, 0, 50},
		"above the clock":   {SetGCThreshold{own, 111}, 0, fault.FutureRevision, 50},
		"part of the range": {SetGCThreshold{point("a"), 100}, 0, fault.WrongRange, 50},
		"whole keyspace":    {SetGCThreshold{keys.KeyspaceSpan(base.DefaultKeyspace), 100}, 0, fault.WrongRange, 50},
	} {
		st := newState()
		st.GCThreshold = 50
		res, err := Apply(newView(), st, mustEncode(t, Header{Kind: KindSetGCThreshold, SpanEpoch: 3, Time: tt.time},
			&tt.body), Local{Respond: true})
		var got fault.Kind
		if res.Rejection != nil {
			got = res.Rejection.Kind
		}
		if err != nil || got != tt.want || st.GCThreshold != tt.now {
			t.Errorf("%s: %+v, %v, horizon %d; want %d", name, res, err, st.GCThreshold, tt.now)
		}
	}
}

func TestBoundAndFeatureOnlyRise(t *testing.T) {
	st := newState()
	st.FeatureLevel = 0
	for _, n := range []uint64{0, 1, 0} {
		for k, body := range map[Kind]any{
			KindSetBound:     &SetBound{Bound: base.Timestamp(n)},
			KindRaiseFeature: &RaiseFeature{Level: uint32(n)},
		} {
			if res, err := Apply(newView(), st, mustEncode(t, Header{Kind: k, SpanEpoch: 3}, body),
				Local{}); err != nil || res.Rejection != nil {
				t.Fatalf("%+v, %v", res, err)
			}
		}
	}
	if st.Bound != 1 || st.FeatureLevel != 1 {
		t.Errorf("bound %d, feature level %d", st.Bound, st.FeatureLevel)
	}
}

// An old version stops at a feature level that it does not support, both in the log and at startup.
func TestUnknownFeatureLevelIsFatal(t *testing.T) {
	st := newState()
	_, err := Apply(newView(), st,
		mustEncode(t, Header{Kind: KindRaiseFeature}, &RaiseFeature{Level: Level + 1}), Local{})
	if fault.KindOf(err) != fault.Unimplemented || st.FeatureLevel > Level {
		t.Errorf("the level of a later version was applied: %v", err)
	}
	st.FeatureLevel = Level + 1
	if _, err := DecodeState(EncodeState(nil, st)); fault.KindOf(err) != fault.Unimplemented {
		t.Errorf("a range of a later version was opened: %v", err)
	}
}

// Package timeline sees the range clock after the command has advanced it.
func TestEventsAreDelegated(t *testing.T) {
	v, st := newView(), newState()
	id := base.PartitionID{Topic: 4, Partition: 1}
	st.Descriptor.Span = keys.PartitionSpan(4, 0, 2)
	st.LastTimestamp, st.Clock = 0, 0
	now := base.TimestampAt(1000)
	apply := func(h Header, body any) Result {
		t.Helper()
		res, err := Apply(v, st, mustEncode(t, h, body), Local{Respond: true})
		if err != nil || res.Rejection != nil {
			t.Fatalf("%+v, %v", res, err)
		}
		return res
	}
	apply(Header{Kind: KindCreateGroup, SpanEpoch: 3, Timestamp: now - 1}, &timeline.CreateGroup{
		Group: 9, Start: timeline.Start{Rule: timeline.StartEarliest}, Partitions: []base.PartitionID{id},
	})
	pub := apply(Header{Kind: KindPublish, SpanEpoch: 3, Timestamp: now}, &timeline.Publish{Batches: []timeline.Batch{{
		Partition: id, Events: []timeline.NewEvent{
			{Payload: []byte("past"), DueMS: 1}, {Payload: []byte("later"), DelayMS: 5},
		},
	}}})
	if len(pub.Published) != 2 || pub.Published[0].Position.DueMS != 1000 || pub.Published[1].Position.DueMS != 1005 {
		t.Fatalf("published %+v", pub.Published)
	}
	positions := []base.Position{pub.Published[0].Position, pub.Published[1].Position}
	ack := &timeline.Settle{Batches: []timeline.SettleBatch{{Partition: id, Group: 9, Acks: positions}}}
	if got := apply(Header{Kind: KindSettle, SpanEpoch: 3}, ack).Outcomes; !reflect.DeepEqual(got,
		[]timeline.Outcome{timeline.Done, timeline.NotFound}) {
		t.Errorf("before the second is due: %v", got)
	}
	apply(Header{Kind: KindAdvance, SpanEpoch: 3, Time: base.TimestampAt(1005)}, nil)
	if got := apply(Header{Kind: KindSettle, SpanEpoch: 3}, ack).Outcomes; !reflect.DeepEqual(got,
		[]timeline.Outcome{timeline.Already, timeline.Done}) {
		t.Errorf("once the second is due: %v", got)
	}
}

// From feature level 3, a range can look up the dead letters of an event, including those that it
// wrote at an earlier level.
func TestRaiseFeatureIndexesDeadLetters(t *testing.T) {
	v, st := newView(), newState()
	id := base.PartitionID{Topic: 4, Partition: 1}
	st.Descriptor.Span, st.FeatureLevel = keys.PartitionSpan(4, 0, 2), timeline.Level-1
	st.Policy = base.TopicPolicy{RetentionMS: 10}
	ms := int64(1000)
	apply := func(h Header, body any) Result {
		t.Helper()
		h.SpanEpoch = 3
		if ms += 100; h.Kind.NeedsTimestamp() {
			h.Timestamp = base.TimestampAt(ms)
		} else if h.Timed {
			h.Time = base.TimestampAt(ms)
		}
		res, err := Apply(v, st, mustEncode(t, h, body), Local{Respond: true})
		if err != nil || res.Rejection != nil {
			t.Fatalf("%+v, %v", res, err)
		}
		return res
	}
	apply(Header{Kind: KindCreateGroup}, &timeline.CreateGroup{
		Group: 9, Start: timeline.Start{Rule: timeline.StartEarliest}, Partitions: []base.PartitionID{id},
	})
	at := apply(Header{Kind: KindPublish}, &timeline.Publish{
		Batches: []timeline.Batch{{Partition: id, Events: make([]timeline.NewEvent, 1)}},
	}).Published[0].Position
	apply(Header{Kind: KindSettle, Timed: true}, &timeline.Settle{Batches: []timeline.SettleBatch{{
		Partition: id, Group: 9, Failures: []timeline.Failure{{Position: at, Kind: timeline.FailureGiveUp, Attempt: 1}},
	}}})
	apply(Header{Kind: KindSweep, Timed: true}, &timeline.Sweep{Partitions: []base.PartitionID{id}})
	cancel := &timeline.Cancel{Partition: id, Events: []timeline.Ref{{Position: at}}}
	for _, want := range []timeline.ChangeResult{timeline.ResultNotFound, timeline.ResultDelivered} {
		if got := apply(Header{Kind: KindCancel}, cancel).Changes[0].Result; got != want {
			t.Errorf("at level %d, a cancel is answered %d, want %d", st.FeatureLevel, got, want)
		}
		apply(Header{Kind: KindRaiseFeature}, &RaiseFeature{Level: timeline.Level})
	}
}

// drawRangeCommand draws a command that has some chance to be taken by a range that
// owns everything.
func drawRangeCommand(t *rapid.T, now base.Timestamp) []byte {
	k := drawKind(t)
	h := Header{Kind: k, SpanEpoch: 3}
	if k.NeedsTimestamp() {
		h.Timestamp = now
	}
	if rapid.IntRange(0, 9).Draw(t, "late") == 0 {
		h.Timestamp = 1
	}
	if rapid.Bool().Draw(t, "timed") {
		h.Time = now + base.Timestamp(rapid.Uint64Range(0, 5).Draw(t, "time"))
	}
	id := base.PartitionID{Topic: 1, Partition: base.Partition(rapid.Uint32Range(0, 1).Draw(t, "partition"))}
	var body any
	switch k {
	case KindPublish:
		body = &timeline.Publish{Batches: []timeline.Batch{{Partition: id, Events: several(t, 3, "events",
			func(t *rapid.T) timeline.NewEvent {
				e := drawEvent(t)
				e.DueMS, e.DelayMS = rapid.Int64Range(0, 3).Draw(t, "due ms"), rapid.Int64Range(0, 3).
					Draw(t, "delay ms")
				return e
			})}}}
	case KindSettle:
		body = &timeline.Settle{Batches: []timeline.SettleBatch{{Partition: id, Group: 1,
			Acks: several(t, 3, "positions",
				func(t *rapid.T) base.Position {
					return base.Position{
						DueMS: rapid.Int64Range(0, 3).Draw(t, "due ms"),
						Seq:   rapid.Uint64Range(0, 5).Draw(t, "sequence"),
					}
				})}}}
	case KindCreateGroup:
		body = &timeline.CreateGroup{
			Group: 1, Start: timeline.Start{Rule: timeline.StartEarliest}, Partitions: []base.PartitionID{id},
		}
	case KindSetGCThreshold:
		body = &SetGCThreshold{GCThreshold: now - 1}
	default:
		body = drawBody(t, k)
	}
	return mustEncode(t, h, body)
}

// The same log produces byte-identical state and the same rejections, whether or not a replica
// computes results. Apply does not modify the envelope.
func TestReplicasAgree(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		v1, v2 := newView(), newView()
		st1, st2 := newState(), newState()
		st1.Descriptor.Span, st2.Descriptor.Span = base.Span{}, base.Span{}
		now := st1.LastTimestamp
		for range rapid.IntRange(1, 15).Draw(t, "commands") {
			now += base.Timestamp(rapid.Uint64Range(0, 1<<base.LogicalBits).Draw(t, "step"))
			env := drawRangeCommand(t, now)
			before := bytes.Clone(env)
			res1, err1 := Apply(v1, st1, env, Local{Respond: true})
			res2, err2 := Apply(v2, st2, env, Local{})
			if err1 != nil || err2 != nil || !bytes.Equal(env, before) {
				t.Fatalf("got %v and %v, envelope %x became %x", err1, err2, before, env)
			}
			if !reflect.DeepEqual(res1.Rejection, res2.Rejection) || res1.Clock != res2.Clock ||
				res1.Timestamp != res2.Timestamp {
				t.Fatalf("with answer %+v, without %+v", res1, res2)
			}
			if st1.LastTimestamp > st1.Clock || st1.GCThreshold > st1.Clock {
				t.Fatalf("last stamp %d, horizon %d, clock %d", st1.LastTimestamp, st1.GCThreshold, st1.Clock)
			}
		}
		if !bytes.Equal(EncodeState(nil, st1), EncodeState(nil, st2)) || !reflect.DeepEqual(dump(t, v1), dump(t, v2)) {
			t.Fatalf("replicas differ: %+v and %+v", st1, st2)
		}
	})
}

// No input makes Apply panic, and a corrupt command fails before it writes anything.
func TestApplyTakesAnyBytes(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		env := drawRangeCommand(t, 200)
		env[rapid.IntRange(0, len(env)-1).Draw(t, "at")] ^= 1 << rapid.IntRange(0, 7).Draw(t, "bit")
		v, st := newView(), newState()
		st.Descriptor.Span = base.Span{}
		before := *st
		if _, err := Apply(v, st, env, Local{Respond: true}); err != nil {
			k := fault.KindOf(err)
			if k != fault.Corrupt && k != fault.Unimplemented || !reflect.DeepEqual(*st, before) || dump(t, v) != nil {
				t.Fatalf("got %v, state %+v", err, st)
			}
		}
	})
}

// brokenView fails every read with its error.
type brokenView struct {
	storage.View
	err error
}

func (b brokenView) NewIter(_, _ []byte) (storage.Iterator, error) { return nil, b.err }

// A failure of one replica is never mistaken for a rejection, which all replicas would share.
func TestLocalFailuresAreFatal(t *testing.T) {
	env := mustEncode(t, Header{Kind: KindTxn, SpanEpoch: 3, Timestamp: 200}, putTxn("a", "1"))
	for _, err := range []error{
		errors.New("disk"), fault.New(fault.Corrupt, "x"), fault.New(fault.Internal, "x"),
		fault.New(fault.DiskFull, "x"), fault.New(fault.Stopped, "x"), fault.New(fault.Unavailable, "x"),
		fault.New(fault.Deadline, "x"), fault.New(fault.Cancelled, "x"), fault.New(fault.UnknownOutcome, "x"),
	} {
		if res, got := Apply(brokenView{newView(), err}, newState(), env, Local{Respond: true}); !errors.Is(got, err) ||
			res.Rejection != nil {
			t.Errorf("%v: got %+v, %v", err, res, got)
		}
	}
}

// Building a rejection never modifies the original error, which may be shared.
func TestRejectionIsACopy(t *testing.T) {
	shared := fault.New(fault.Invalid, "shared")
	if got := reject(newState(), shared); got.Rejection.Range != 5 || shared.Range != 0 {
		t.Errorf("refusal %+v, shared fault %+v", got.Rejection, shared)
	}
}
