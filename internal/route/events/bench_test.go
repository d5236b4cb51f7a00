package events_test

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// BenchmarkBegun measures the fast path on one node, with a cached route and no retries. As many
// calls are in flight as one stream allows. The allocations include those of the replica.
func BenchmarkBegun(b *testing.B) {
	w := newWorld(b, 1, 1)
	defer w.end()
	w.well()
	m := w.at(1)
	if _, err := m.createTopic(b.Context(), wire.CreateTopic{Name: "t", Partitions: 1}); err != nil {
		b.Fatal(err)
	}
	w.well()
	if err := m.publish(b.Context(), "t", "first"); err != nil {
		b.Fatal(err)
	}
	spans := make([]base.Span, 256)
	for i := range spans {
		spans[i] = base.PointSpan(keys.User(base.DefaultKeyspace, fmt.Appendf(nil, "key %d", i)))
	}
	value := make([]byte, 100)
	txns, lists := make([]*mvcc.Txn, len(spans)), make([][]timeline.NewEvent, len(spans))
	for i := range txns {
		txns[i] = &mvcc.Txn{Then: []mvcc.Op{{Kind: mvcc.OpPut, Span: spans[i], Value: value}}}
		lists[i] = []timeline.NewEvent{{Payload: value}}
		if _, _, err := m.router.Txn(b.Context(), base.RequestAttempt{}, txns[i]); err != nil {
			b.Fatal(err)
		}
	}
	for _, x := range []struct {
		name  string
		begin func(i int, done func(error)) bool
	}{
		{"put", func(i int, done func(error)) bool {
			return m.router.BeginTxn(b.Context(), 5*time.Second, base.RequestAttempt{}, txns[i],
				func(_ *mvcc.TxnResult, _ base.Timestamp, err error) { done(err) })
		}},
		{"get", func(i int, done func(error)) bool {
			return m.router.BeginRead(b.Context(), 5*time.Second, wire.ReadRequest{
				Newest: true, Reads: []wire.Read{{Span: spans[i]}},
			}, func(_ wire.ReadReply, err error) { done(err) })
		}},
		{"publish", func(i int, done func(error)) bool {
			return m.events.BeginPublish(b.Context(), 5*time.Second, events.Batch{Topic: "t", Events: lists[i]},
				func(_ []events.Published, err error) { done(err) })
		}},
	} {
		for _, calls := range []int{1, 64} {
			b.Run(fmt.Sprintf("%s/%d", x.name, calls), func(b *testing.B) {
				if err := m.publish(b.Context(), "t", "the topic is known again"); err != nil {
					b.Fatal(err)
				}
				b.ReportAllocs()
				b.ResetTimer()
				for n := 0; n < b.N; n += calls {
					var under sync.WaitGroup
					for i := range calls {
						under.Add(1)
						done := func(err error) {
							if err != nil {
								b.Error(err)
							}
							under.Done()
						}
						if x.begin(i, done) {
							continue
						}
						// The topic has to be looked up now and then.
						if err := m.publish(b.Context(), "t", "again"); err != nil || !x.begin(i, done) {
							b.Fatalf("not begun: %v", err)
						}
					}
					under.Wait()
				}
			})
		}
	}
}
