package mvcc

import (
	"reflect"
	"sync/atomic"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/property"
)

// request is a transaction that is tried any number of times. The first try may be overtaken by
// later ones.
type request struct {
	id    base.RequestID
	txn   *Txn
	first bool // the first try has come

	settled bool // by a try that changed something, or that was not the first
	want    *TxnResult
	at      base.Timestamp
}

// try applies a try of a request at a timestamp to the model, which remembers answers, and returns
// the model after it.
func (q *request) try(m model, at base.Timestamp, again bool) model {
	if q.settled {
		return m
	}
	after := m.clone()
	q.want, q.at = after.apply(m, q.txn, at), at
	if q.want == nil {
		after = m
	}
	q.settled = q.txn.FirstWrite() != nil && (again || !reflect.DeepEqual(after, m))
	return after
}

// A request has one effect and one result, whatever the order of its attempts and whatever happens
// between them. Use -rapid.checks to run more steps: 50,000 checks make about a million.
func TestRepeatedRequestsMatchModel(t *testing.T) {
	var steps, repeats, traces, first atomic.Int64
	defer func(n int) { maxLoggedRequests = n }(maxLoggedRequests)
	maxLoggedRequests = 4
	property.Check(t, func(t *rapid.T) {
		v, silent, m := newView(), newView(), model{}
		tries := new(RequestLog).Above(0)
		var list []*request
		at := base.TimestampAt(1)
		for range rapid.IntRange(1, 40).Draw(t, "tries") {
			steps.Add(1)
			at += base.Timestamp(rapid.SampledFrom([]int{1, 1, 2, 1 << base.LogicalBits}).Draw(t, "step"))
			var q *request
			if len(list) == 0 || rapid.IntRange(0, 2).Draw(t, "new") == 0 {
				q = &request{txn: drawTxn(t, 1, at)}
				q.id = base.RequestID{Client: 1, Number: base.RequestNumberAt(at.Millis()) + uint64(len(list))}
				if Validate(q.txn) != nil {
					continue
				}
				if list = append(list, q); rapid.IntRange(0, 3).Draw(t, "late") == 0 {
					continue
				}
			} else {
				q = list[max(0, len(list)-1-rapid.IntRange(0, 5).Draw(t, "which"))]
			}
			again := q.first || rapid.Bool().Draw(t, "again")
			q.first = q.first || !again
			settled, writes := q.settled, v.writes
			m = q.try(m, at, again)

			if tries.first(q.id) {
				first.Add(1)
			}
			if rapid.IntRange(0, 20).Draw(t, "restart") == 0 {
				tries = new(RequestLog).Above(at - 1)
			}
			c := Commit{
				At: at, Respond: true, RequestLog: tries,
				RequestAttempt: base.RequestAttempt{Request: q.id, IsRetry: again},
			}
			got, gotAt, err := Apply(v, q.txn, c)
			c.Respond, c.RequestLog = false, RangeRequestLog{}
			if _, _, silentErr := Apply(silent, q.txn, c); fault.KindOf(err) != fault.KindOf(silentErr) {
				t.Fatalf("with answer: %v; without: %v", err, silentErr)
			}
			switch {
			case settled && v.writes != writes:
				t.Fatalf("another try wrote %d versions", v.writes-writes)
			case gotAt != q.at:
				t.Fatalf("answered as of %v, not %v", gotAt, q.at)
			case q.want == nil && fault.KindOf(err) != fault.NotFound:
				t.Fatalf("got %v, %v; want a refusal", got, err)
			case q.want != nil && (err != nil || show(got) != show(q.want)):
				t.Fatalf("at %v, again %v, settled %v, got\n%s, %v; want\n%s",
					at, again, settled, show(got), err, show(q.want))
			}
			if settled {
				repeats.Add(1)
			} else if again {
				traces.Add(1)
			}
		}
		for _, past := range []base.Timestamp{at, drawTime(t, at-1, "past") + 1} {
			o := RangeOptions{At: past}
			got, err := Range(v, span("", ""), o, nil)
			if want := show(m.rangeRead(span("", ""), o)); err != nil || show(got) != want {
				t.Fatalf("at %v: got\n%s, %v; want\n%s", past, show(got), err, want)
			}
		}
		if v.open != 0 || !reflect.DeepEqual(dump(t, v), dump(t, silent)) {
			t.Fatal("an iterator stays open, or replicas differ")
		}
	})
	t.Logf("%d tries, of which %d repeated what was settled and %d settled a request before its first try; %d were "+
		"known to be the first",
		steps.Load(), repeats.Load(), traces.Load(), first.Load())
	if first.Load() == 0 {
		t.Error("no request was known to be new")
	}
}
