package twophase_test

import (
	"fmt"
	"reflect"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

// replica is one replica of a range without a log: commands are applied as they come.
type replica struct {
	t     testing.TB
	view  storage.View
	state *command.State
	book  twophase.TxnTable
	now   base.Timestamp
}

func newReplica(t testing.TB) *replica {
	return &replica{t: t, view: memengine.New(memengine.Options{}).NewBatch(true), now: base.TimestampAt(1000),
		state: &command.State{
			Descriptor: base.RangeDescriptor{
				Range: 5, SpanEpoch: 3, Keyspace: base.DefaultKeyspace, Span: keys.KeyspaceSpan(base.DefaultKeyspace),
			},
			FeatureLevel: command.Level,
		}}
}

func key(k string) []byte { return keys.User(base.DefaultKeyspace, []byte(k)) }

// apply applies a command in the name of a request, with the next stamp if it needs one.
func (r *replica) apply(kind command.Kind, request uint64, body any) command.Result {
	r.t.Helper()
	h := command.Header{Kind: kind, SpanEpoch: r.state.Descriptor.SpanEpoch}
	if r.now++; kind.NeedsTimestamp() {
		h.Timestamp = r.now
		if request != 0 {
			h.Request = base.RequestID{Client: request, Number: base.RequestNumberAt(1000)}
		}
	}
	env, err := command.Encode(h, body)
	if err != nil {
		r.t.Fatal(err)
	}
	res, err := command.Apply(r.view, r.state, env, command.Local{Respond: true, TxnTable: &r.book})
	if err != nil {
		r.t.Fatalf("%v: %v", kind, err)
	}
	var again twophase.TxnTable
	if err := again.Rebuild(r.view, r.state.Descriptor.Span); err != nil {
		r.t.Fatal(err)
	}
	if got, want := r.book.PreparedBefore(base.MaxTimestamp),
		again.PreparedBefore(base.MaxTimestamp); !reflect.DeepEqual(got, want) {
		r.t.Fatalf("after a %v, the book has %+v, and the store %+v", kind, got, want)
	}
	if n, err := mvcc.CountLocks(r.view, r.state.Descriptor.Span); err != nil || n != r.state.Locks {
		r.t.Fatalf("after a %v, %d keys are locked, and the state says %d; %v", kind, n, r.state.Locks, err)
	}
	return res
}

func (r *replica) get(k string) string {
	res, err := mvcc.Range(r.view, base.PointSpan(key(k)), mvcc.RangeOptions{}, nil)
	if err != nil {
		r.t.Fatal(err)
	}
	if len(res.KVs) == 0 {
		return ""
	}
	return string(res.KVs[0].Value)
}

func (r *replica) put(k, v string) command.Result {
	return r.apply(command.KindTxn, 0,
		mvcc.OneOp(mvcc.Op{Kind: mvcc.OpPut, Span: base.PointSpan(key(k)), Value: []byte(v)}))
}

var (
	first  = base.Attempt{Expires: base.TimestampAt(11000), Random: 1}
	second = base.Attempt{Expires: base.TimestampAt(11000), Random: 2}
)

// part returns the part of an attempt that puts its number to some keys. Its primary is "a".
func part(id base.Attempt, ks ...string) *twophase.Prewrite {
	p := &twophase.Prewrite{Attempt: id, Primary: key("a")}
	for _, k := range ks {
		p.Writes = append(p.Writes, mvcc.Write{Key: key(k), Value: []byte{'0' + byte(id.Random)}})
	}
	if ks[0] == "a" {
		p.Implicit, p.Parts = true, []twophase.Part{
			{First: key("a"), Last: key(ks[len(ks)-1])}, {First: key("m"), Last: key("m")},
		}
	}
	return p
}

func outcome(id base.Attempt, at base.Timestamp, anchor string) *twophase.Resolve {
	return &twophase.Resolve{
		Outcomes: []twophase.Outcome{
			{Attempt: id, Anchor: key(anchor), Committed: at, Spans: []base.Span{{Start: key(anchor), End: key("z")}}},
		},
	}
}

// A range holds at most MaxLocks locks. A prewrite that needs more can be retried after other
// transactions have finished.
func TestPrewriteEnforcesMaxLocks(t *testing.T) {
	r := newReplica(t)
	const each = twophase.MaxLocks / 8
	lock := func(n uint64) command.Result {
		p := &twophase.Prewrite{Attempt: base.Attempt{Expires: base.TimestampAt(11000), Random: n}, Primary: key("0")}
		for i := range each {
			p.Writes = append(p.Writes, mvcc.Write{Key: key(fmt.Sprintf("%d %06d", n, i))})
		}
		return r.apply(command.KindPrewrite, n, p)
	}
	for n := range uint64(8) {
		if res := lock(n + 1); res.Rejection != nil {
			t.Fatalf("with %d locks: %v", r.state.Locks, res.Rejection)
		}
	}
	if res := lock(9); fault.KindOf(res.Outcome(nil)) != fault.Busy ||
		!strings.Contains(res.Rejection.Text,
			"65536 locks in this range, and this transaction would exceed the limit of 65536") {
		t.Errorf("with %d locks: %v", r.state.Locks, res.Rejection)
	}
	r.apply(command.KindResolve, 0, &twophase.Resolve{Outcomes: []twophase.Outcome{{
		Attempt: base.Attempt{Expires: base.TimestampAt(11000), Random: 1}, Anchor: key("1 000000"),
		Spans: []base.Span{{Start: key("1 "), End: key("2 ")}},
	}}})
	if res := lock(9); res.Rejection != nil {
		t.Errorf("with %d locks: %v", r.state.Locks, res.Rejection)
	}
}

func TestPartIsPreparedAndCommitted(t *testing.T) {
	r := newReplica(t)
	r.put("b", "old")
	a := r.apply(command.KindPrewrite, 7, part(first, "a", "b")).Responses[0]
	if a.State != twophase.Prepared || a.At != r.now || !a.Primary || len(a.Parts) != 2 {
		t.Fatalf("prepared: %+v", a)
	}
	if got := r.book.ClosedTimestamp(r.now); got != a.At-1 {
		t.Errorf("settled up to %d while the keys are locked since %d", got, a.At)
	}
	res := r.put("b", "new")
	if f := res.Rejection; f == nil || f.Kind != fault.Locked || f.Holder == nil || f.Holder.Attempt != first ||
		string(f.Holder.Key) != string(key("b")) {
		t.Fatalf("a put of a locked key: %+v", res)
	}
	if again := r.apply(command.KindPrewrite, 7, part(first, "a", "b")).Responses[0]; !reflect.DeepEqual(again, a) {
		t.Errorf("the same message once more: %+v", again)
	}
	r.put("c", "free")
	at := r.now + 5
	for range 2 { // the answer may be lost
		if a := r.apply(command.KindResolve, 0, outcome(first, at, "a")).Responses[0]; a.State != twophase.Committed ||
			a.At != at {
			t.Fatalf("committed: %+v", a)
		}
	}
	if r.get("a") != "1" || r.get("b") != "1" || r.state.LastTimestamp != at || r.state.Clock != at {
		t.Errorf("a is %q, b is %q, the last stamp %d, the clock %d",
			r.get("a"), r.get("b"), r.state.LastTimestamp, r.state.Clock)
	}
	if a := r.apply(command.KindResolve, 0, outcome(first, 0, "a")).Responses[0]; a.State != twophase.Committed ||
		a.At != at {
		t.Errorf("an abort that comes too late: %+v", a)
	}
	r.now = at
	if a := r.apply(command.KindPrewrite, 7, part(second, "a", "b")).Responses[0]; !a.Done || a.At != at {
		t.Errorf("another attempt of the request: %+v", a)
	}
	last := outcome(first, at, "a")
	last.Outcomes[0].Last = true
	r.apply(command.KindResolve, 0, last)
	if a := r.apply(command.KindClose, 0, &twophase.Close{}).Responses[0]; a.InUse {
		t.Error("something is left")
	}
}

// The reasons for rejecting a prewrite are checked in a fixed order.
func TestPrewriteRejectionOrder(t *testing.T) {
	reads := func(p *twophase.Prewrite, at base.Timestamp) *twophase.Prewrite {
		p.Snapshot, p.Reads = at, []base.Span{base.PointSpan(p.Writes[0].Key)}
		return p
	}
	for name, x := range map[string]struct {
		before func(r *replica)
		p      *twophase.Prewrite
		want   any // the kind of a fault, or a state
	}{
		"after a probe": {func(r *replica) {
			r.apply(command.KindProbe, 0, &twophase.Probe{Attempt: first, Anchor: key("m")})
		}, part(first, "m"), twophase.Aborted},
		"after an abort": {func(r *replica) {
			r.apply(command.KindPrewrite, 7, part(first, "m"))
			r.apply(command.KindResolve, 0, outcome(first, 0, "m"))
		}, part(first, "m"), twophase.Aborted},
		"expired": {func(r *replica) {
			r.apply(command.KindPrewrite, 8, part(second, "m"))
			r.now = first.Expires
		}, part(first, "m"), twophase.Aborted},
		"locked, closed and changed": {func(r *replica) {
			r.put("m", "x")
			r.apply(command.KindPrewrite, 8, part(second, "m"))
			r.apply(command.KindClose, 0, &twophase.Close{})
		}, reads(part(first, "m"), 1), fault.Locked},
		"closed and changed": {func(r *replica) {
			r.put("m", "x")
			r.apply(command.KindClose, 0, &twophase.Close{})
		}, reads(part(first, "m"), 1), fault.NotFound},
		"compacted and changed": {func(r *replica) { r.put("m", "x"); r.state.GCThreshold = 5 },
			reads(part(first, "m"), 1), fault.Compacted},
		"changed":   {func(r *replica) { r.put("m", "x") }, reads(part(first, "m"), 1), fault.Conflict},
		"unordered": {func(*replica) {}, part(first, "n", "m"), fault.Invalid},
		"twice":     {func(*replica) {}, part(first, "m", "m"), fault.Invalid},
		"no primary": {func(*replica) {},
			&twophase.Prewrite{Attempt: first, Primary: key("a"), Writes: part(first, "a").Writes}, fault.Invalid},
	} {
		t.Run(name, func(t *testing.T) {
			r := newReplica(t)
			x.before(r)
			locks := r.state.Locks
			res := r.apply(command.KindPrewrite, 7, x.p)
			var got any
			if res.Rejection != nil {
				got = res.Rejection.Kind
			} else {
				got = res.Responses[0].State
			}
			if got != x.want || r.state.Locks != locks {
				t.Errorf("got %v, %+v", got, res)
			}
		})
	}
}

// An abort record is kept until the attempt has expired.
func TestSweepKeepsAbortRecordUntilExpiry(t *testing.T) {
	r := newReplica(t)
	probe := &twophase.Probe{Attempt: first, Anchor: key("m")}
	r.apply(command.KindProbe, 0, probe)
	count := func() (n int) {
		lower, upper := keys.FamilySpan(keys.FamilyTxn, r.state.Descriptor.Span)
		it, err := r.view.NewIter(lower, upper)
		if err != nil {
			t.Fatal(err)
		}
		defer it.Close()
		for ok := it.First(); ok; ok = it.Next() {
			n++
		}
		return n
	}
	if r.apply(command.KindSweepAttempts, 0, &twophase.Sweep{}); count() != 1 || r.book.Sweeps(r.state.Clock) {
		t.Error("the record went too early")
	}
	r.now = first.Expires
	r.put("x", "")
	if !r.book.Sweeps(r.state.Clock) {
		t.Error("nobody will sweep")
	}
	if r.apply(command.KindSweepAttempts, 0, &twophase.Sweep{}); count() != 0 || r.book.Sweeps(r.state.Clock) {
		t.Error("the record stays")
	}
	if r.apply(command.KindProbe, 0, probe); count() != 0 {
		t.Error("a probe leaves a record that keeps nothing out")
	}
}

// Both halves of a split count their own locks, and later writes of a locked key are rejected
// without leaving a trace.
func TestSplitDividesLocks(t *testing.T) {
	r := newReplica(t)
	r.apply(command.KindPrewrite, 7, part(first, "a", "b", "m"))
	res := r.apply(command.KindSplit, 0, &command.Split{Key: key("g"), Right: 6})
	if res.Rejection != nil {
		t.Fatal(res.Rejection)
	}
	right, err := r.state.Inherit(r.view, res.Split)
	if err != nil || r.state.Locks != 2 || right.Locks != 1 {
		t.Errorf("%d locks on the left, %d on the right, %v", r.state.Locks, right.Locks, err)
	}
}

// After a merge, one range can hold two parts of an attempt. Each part must stay in the table until
// its own locks are released.
func TestTwoPartsOfAnAttemptInOneRange(t *testing.T) {
	r := newReplica(t)
	primary := r.apply(command.KindPrewrite, 1, part(first, "a", "b"))
	r.apply(command.KindPrewrite, 2, part(first, "m"))
	if parts := r.book.PreparedBefore(base.MaxTimestamp); len(parts) != 2 {
		t.Fatalf("the table has %+v", parts)
	}
	r.apply(command.KindResolve, 0, outcome(first, primary.Timestamp+1, "m"))
	if !r.book.Holds(first) || r.book.ClosedTimestamp(r.now) >= primary.Timestamp {
		t.Errorf("the table has forgotten the locks of the first part: %+v", r.book.PreparedBefore(base.MaxTimestamp))
	}
}
