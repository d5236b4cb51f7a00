package command

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Every attempt of a request gets the result as of the first attempt's timestamp. A request that is
// too old to deduplicate is rejected, based only on the timestamp and the request ID.
func TestApplyDeduplicatesRequests(t *testing.T) {
	const minute = int64(time.Minute / time.Millisecond)
	id := base.RequestID{Client: 7, Number: base.RequestNumberAt(100 * minute)}
	v, st := newView(), newState()
	apply := func(atMS int64, txn *mvcc.Txn) Result {
		t.Helper()
		h := Header{
			Kind: KindTxn, SpanEpoch: 3, RequestAttempt: base.RequestAttempt{Request: id, IsRetry: true},
			Timestamp: base.TimestampAt(atMS),
		}
		res, err := Apply(v, st, mustEncode(t, h, txn), Local{Respond: true})
		if err != nil {
			t.Fatal(err)
		}
		return res
	}
	refused := func(res Result, want fault.Kind) {
		t.Helper()
		if res.Rejection == nil || res.Rejection.Kind != want {
			t.Errorf("got %+v, want a refusal of kind %v", res, want)
		}
	}

	refused(apply(100*minute-1, putTxn("a", "1")), fault.Unavailable)
	for _, at := range []int64{100 * minute, 101 * minute, 105 * minute} {
		if res := apply(at, putTxn("a", "1")); res.Rejection != nil || res.Timestamp != base.TimestampAt(100*minute) {
			t.Errorf("at %d min: %+v", at/minute, res)
		}
	}
	refused(apply(105*minute+1, putTxn("a", "1")), fault.UnknownOutcome)
	if kvs := dump(t, v); len(kvs) != 1 {
		t.Errorf("one put made %d versions", len(kvs))
	}
}

// Garbage collection keeps the versions that a retry needs to find an earlier attempt (K8, K10).
func TestRetryIsDeduplicatedAfterGC(t *testing.T) {
	const minute = 60_000
	v, st := newView(), newState()
	apply := func(atMS int64, txn *mvcc.Txn, try base.RequestAttempt) Result {
		t.Helper()
		res, err := Apply(v, st, mustEncode(t, Header{
			Kind: KindTxn, SpanEpoch: 3, RequestAttempt: try, Timestamp: base.TimestampAt(atMS),
		}, txn), Local{Respond: true})
		if err != nil || res.Rejection != nil {
			t.Fatal(res.Rejection, err)
		}
		return res
	}
	try := base.RequestAttempt{Request: base.RequestID{Client: 7, Number: base.RequestNumberAt(100 * minute)}}
	first := apply(100*minute, putTxn("a", "1"), try)
	apply(101*minute, putTxn("a", "2"), base.RequestAttempt{})
	apply(105*minute-1, putTxn("b", "1"), base.RequestAttempt{})
	walk, err := mvcc.Collect(v, st.Descriptor.Span, Collectable(st.Clock, st.Clock))
	if err != nil {
		t.Fatal(err)
	}
	garbage, _, err := walk.Next(100)
	if err := errors.Join(err, walk.Close()); err != nil {
		t.Fatal(err)
	}
	for _, k := range garbage.Keys {
		if err := v.Delete(k); err != nil {
			t.Fatal(err)
		}
	}
	try.IsRetry = true
	if again := apply(105*minute, putTxn("a", "1"), try); again.Timestamp != first.Timestamp {
		t.Errorf("the second try was done at %v, after the first at %v", again.Timestamp, first.Timestamp)
	}
}

// If a result depended on history that has since been compacted, a retry cannot recompute it. The
// client must then not be told that the request had no effect.
func TestRetryAfterCompactionReportsUnknownOutcome(t *testing.T) {
	v, st := newView(), newState()
	txn := putTxn("a", "1")
	txn.Then = append(txn.Then, readTxn("b", 90).Then...)
	h := Header{
		Kind: KindTxn, SpanEpoch: 3, RequestAttempt: base.RequestAttempt{Request: base.RequestID{Client: 7}},
		Timestamp: 200,
	}
	if res, err := Apply(v, st, mustEncode(t, h, txn), Local{Respond: true}); err != nil || res.Rejection != nil {
		t.Fatal(res, err)
	}
	st.GCThreshold = 150
	h.Timestamp, h.IsRetry = 300, true
	if res, err := Apply(v, st, mustEncode(t, h, txn), Local{Respond: true}); err != nil ||
		fault.KindOf(res.Outcome(nil)) != fault.UnknownOutcome {
		t.Errorf("got %+v, %v", res, err)
	}
}

// searches counts how often a view is searched for the record of a request that published.
type searches struct {
	storage.View
	n int
}

func (s *searches) Get(key []byte) ([]byte, bool, error) {
	if key[0] == byte(keys.FamilyRequest) {
		s.n++
	}
	return s.View.Get(key)
}

// A publish that is certainly a first attempt skips the search for earlier attempts. Retries still
// find it, even within the same command.
func TestNewPublishesAreNotSearchedFor(t *testing.T) {
	v, st := &searches{View: newView()}, newState()
	st.Descriptor.Span, st.Descriptor.Topic = keys.PartitionSpan(9, 0, 4), 9
	tries := new(mvcc.RequestLog).Above(st.LastTimestamp)
	publish := func(atMS int64, request uint64, times int) []timeline.Published {
		t.Helper()
		body := &timeline.Publish{}
		for p := range base.Partition(4) {
			b := timeline.Batch{Partition: base.PartitionID{Topic: 9, Partition: p}}
			for range times {
				b.Events = append(b.Events, timeline.NewEvent{})
				b.Parts = append(b.Parts, timeline.Part{
					Request: base.RequestID{Client: 7, Number: request}, First: uint32(p), Events: 1,
				})
			}
			body.Batches = append(body.Batches, b)
		}
		h := Header{Kind: KindPublish, SpanEpoch: 3, Timestamp: base.TimestampAt(atMS)}
		res, err := Apply(v, st, mustEncode(t, h, body), Local{Respond: true, RequestLog: tries})
		if err != nil || res.Rejection != nil {
			t.Fatal(res, err)
		}
		return res.Published
	}
	first := publish(1000, base.RequestNumberAt(1000), 1)
	if v.n != 0 {
		t.Errorf("%d searches for a new request", v.n)
	}
	if again := publish(2000, base.RequestNumberAt(1000), 1); !slices.Equal(again, first) || v.n != 4 {
		t.Errorf("the answers were %v and are %v, after %d searches", first, again, v.n)
	}
	if twice := publish(3000, base.RequestNumberAt(3000), 2); twice[0] != twice[1] || v.n != 8 {
		t.Errorf("two tries in one command are answered %v, after %d searches", twice[:2], v.n)
	}
}
