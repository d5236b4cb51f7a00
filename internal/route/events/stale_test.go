package events_test

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// stale says what a node knows wrong of the ranges of one keyspace or topic, which are in order.
var stale = map[string]func(now []base.RangeDescriptor) []base.RangeDescriptor{
	"another range id": func(now []base.RangeDescriptor) []base.RangeDescriptor {
		for i := range now {
			now[i].Range += 1000
		}
		return now
	},
	"another span epoch": func(now []base.RangeDescriptor) []base.RangeDescriptor {
		for i := range now {
			now[i].SpanEpoch += 5
		}
		return now
	},
	"one range, as before a split": func(now []base.RangeDescriptor) []base.RangeDescriptor {
		now[0].Span.End = now[len(now)-1].Span.End
		return now[:1]
	},
	"a smaller span, as before a merge": func(now []base.RangeDescriptor) []base.RangeDescriptor {
		end := append(slices.Clone(now[0].Span.Start), 0)
		if now[0].Topic == 0 {
			end = keys.User(base.DefaultKeyspace, []byte("m"))
		}
		now[0].Span.End = end
		return now[:1]
	},
}

// many returns events for all partitions.
func many(name string) []timeline.NewEvent {
	list := make([]timeline.NewEvent, 20)
	for i := range list {
		list[i].MessageID = fmt.Sprint(name, i)
	}
	return list
}

func failed(results []events.Published, err error) error {
	for i := range results {
		if err == nil {
			err = results[i].Err
		}
	}
	return err
}

// awaits returns the outcome of a request that is begun, or says that it was not begun.
func awaits(begin func(done func(error)) bool) (error, bool) {
	ch := make(chan error, 1)
	if !begin(func(err error) { ch <- err }) {
		return nil, false
	}
	return <-ch, true
}

// For each kind of request, a stale route causes a retry but no error (R5).
func TestStaleRouteIsRetriedWithoutError(t *testing.T) {
	key := func(k string) base.Span { return base.PointSpan(keys.User(base.DefaultKeyspace, []byte(k))) }
	put := &mvcc.Txn{
		Then: []mvcc.Op{{Kind: mvcc.OpPut, Span: key("a"), Value: []byte("1")}, {Kind: mvcc.OpPut, Span: key("z")}},
	}
	put1 := &mvcc.Txn{Then: put.Then[:1]}
	requests := map[string]func(ctx context.Context, m *member, topic base.TopicID, name string) error{
		"transaction": func(ctx context.Context, m *member, _ base.TopicID, _ string) error {
			_, _, err := m.router.Txn(ctx, base.RequestAttempt{}, put)
			return err
		},
		"begun transaction": func(ctx context.Context, m *member, _ base.TopicID, _ string) error {
			err, begun := awaits(func(done func(error)) bool {
				return m.router.BeginTxn(ctx, 5*time.Second, base.RequestAttempt{}, put1,
					func(_ *mvcc.TxnResult, _ base.Timestamp, err error) { done(err) })
			})
			if !begun {
				return fmt.Errorf("not begun")
			}
			return err
		},
		"begun read": func(ctx context.Context, m *member, _ base.TopicID, _ string) error {
			err, begun := awaits(func(done func(error)) bool {
				return m.router.BeginRead(ctx, 5*time.Second, wire.ReadRequest{
					Newest: true, Reads: []wire.Read{{Span: key("a")}},
				}, func(_ wire.ReadReply, err error) { done(err) })
			})
			if !begun {
				return fmt.Errorf("not begun")
			}
			return err
		},
		"compaction": func(ctx context.Context, m *member, _ base.TopicID, _ string) error {
			at, err := m.router.FreshTimestamp(ctx)
			if err == nil {
				_, err = m.router.Compact(ctx, base.DefaultKeyspace, at)
			}
			return err
		},
		"publish": func(ctx context.Context, m *member, _ base.TopicID, name string) error {
			return failed(m.events.Publish(ctx, events.Batch{Topic: "t", Events: many(name)}))
		},
		"begun publish": func(ctx context.Context, m *member, _ base.TopicID, name string) error {
			err, _ := awaits(func(done func(error)) bool { // several ranges are known: then it is not begun
				return m.events.BeginPublish(ctx, 5*time.Second, events.Batch{Topic: "t", Events: many(name)},
					func(got []events.Published, err error) { done(failed(got, err)) })
			})
			return err
		},
		"ack": func(ctx context.Context, m *member, topic base.TopicID, _ string) error {
			var batches []timeline.SettleBatch
			for p := range base.Partition(3) {
				batches = append(batches, timeline.SettleBatch{
					Partition: base.PartitionID{Topic: topic, Partition: p}, Group: 1, Acks: make([]base.Position, 2),
				})
			}
			outcomes, err := m.events.Settle(ctx, batches)
			if err == nil && len(outcomes) != 6 {
				err = fmt.Errorf("%d outcomes", len(outcomes))
			}
			return err
		},
		"list": func(ctx context.Context, m *member, _ base.TopicID, _ string) error {
			n := 0
			err := m.events.List(ctx, "t", nil, events.Mark{}, timeline.List{
				Filter: timeline.Filter{States: timeline.Due},
			}, func(found []timeline.Listed, _ events.Mark) error {
				n += len(found)
				return nil
			})
			if err == nil && n < 20 {
				err = fmt.Errorf("%d events listed, of 20 at least", n)
			}
			return err
		},
		"count": func(ctx context.Context, m *member, _ base.TopicID, _ string) error {
			steps, err := m.events.Count(ctx, "t", &timeline.Count{Filter: timeline.Filter{States: timeline.Due}})
			if err == nil && (len(steps) != 1 || steps[0].Events < 20) {
				err = fmt.Errorf("counted %+v, of 20 at least", steps)
			}
			return err
		},
		"cancel": func(ctx context.Context, m *member, _ base.TopicID, _ string) error {
			_, err := m.events.Cancel(ctx, base.RequestID{}, "t",
				[]events.Ref{{Ref: timeline.Ref{MessageID: "none"}}, {Partition: 2}, {Partition: 1}})
			return err
		},
		"find": func(ctx context.Context, m *member, _ base.TopicID, _ string) error {
			found, err := m.events.Find(ctx, "t", &events.Ref{Ref: timeline.Ref{MessageID: "first7"}})
			if err == nil && found == nil {
				err = fmt.Errorf("not found")
			}
			return err
		},
		"subscription": func(ctx context.Context, m *member, _ base.TopicID, name string) error {
			sub, err := m.events.Subscribe(ctx, "t", name, earliest, anyone)
			if err != nil {
				return err
			}
			defer sub.Close()
			sub.Grant(100) // shared by the ranges, which do not have the same number of events
			if got := receive(m.node.world.t.(*testing.T), sub, 20, 3*time.Second); got < 20 {
				return fmt.Errorf("%d events came, of 20 at least", got)
			}
			return nil
		},
	}
	for name, req := range map[string]wire.ReadRequest{"fresh": {}, "newest": {Newest: true}, "local": {Local: true}} {
		requests["read "+name] = func(ctx context.Context, m *member, _ base.TopicID, _ string) error {
			req.Reads = []wire.Read{{Span: key("a")}, {Span: key("z")}}
			_, err := m.router.Read(ctx, req)
			return err
		}
	}
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		w.well()
		topic := w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 3}).Topic
		w.well()
		m := w.at(1)
		if err := failed(m.events.Publish(t.Context(), events.Batch{Topic: "t", Events: many("first")})); err != nil {
			t.Fatal(err)
		}
		if _, _, err := m.events.EnsureGroup(t.Context(), topic, "acking", earliest); err != nil {
			t.Fatal(err)
		}
		for what, wrong := range stale {
			for name, req := range requests {
				all, err := m.router.Ranges(t.Context(), catalogue.RangesSpan(), 0)
				if err != nil {
					t.Fatal(err)
				}
				of := func(topic base.TopicID, ks base.KeyspaceID) (list []base.RangeDescriptor) {
					for _, d := range all {
						if d.Topic == topic && d.Keyspace == ks {
							list = append(list, d)
						}
					}
					return list
				}
				for _, d := range slices.Concat(wrong(of(topic.ID, 0)), wrong(of(0, base.DefaultKeyspace))) {
					m.router.Remember(d)
				}
				began := time.Now()
				if err := req(t.Context(), m, topic.ID, fmt.Sprint(name, len(what))); err != nil {
					t.Errorf("%s with %s: %v", name, what, err)
				}
				if took := time.Since(began); took > time.Second {
					t.Errorf("%s with %s took %v", name, what, took)
				}
			}
		}
	})
}
