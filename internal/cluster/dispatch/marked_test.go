package dispatch

import (
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A new leader does not deliver an event whose ack a transaction has prepared. After the
// transaction ends, the event is delivered if it was not acked.
func TestEventWithPreparedAckIsNotDelivered(t *testing.T) {
	for name, committed := range map[string]base.Timestamp{"committed": base.TimestampAt(2000), "aborted": 0} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t, Options{}, timeline.Policy{})
			at := f.due(0, 3)
			id, b := base.Attempt{Random: 7}, f.e.NewBatch(true)
			item := timeline.Item{Partition: modelParts[0], Ack: &timeline.Ack{Group: 1, Position: at[1]}}
			p, err := timeline.Prepare(eventEnv(b, 1000), []timeline.Item{item})
			must(t, err)
			must(t, p.Rejected(base.RequestID{}))
			_, err = p.Mark(base.Holder{Attempt: id})
			must(t, err)
			must(t, b.Commit(false))

			f.d.Marked = true
			f.open(1, 10, modelParts[0])
			if got := positions(f.pump()[1]); !slices.Equal(got, []base.Position{at[0], at[2]}) {
				t.Fatalf("handed out are %v of %v", got, at)
			}
			b = f.e.NewBatch(true)
			end := timeline.Ending{
				Env: eventEnv(b, 1000), Attempt: id, Committed: committed,
			}
			ended, _, err := end.In(base.PointSpan(keys.Partition(modelParts[0])))
			must(t, err)
			must(t, b.Commit(false))
			for _, acked := range ended[0].Acked {
				must(t, f.d.Changed(f.e, &command.GroupChange{Partition: modelParts[0], Group: 1, Settled: acked.Acks}))
			}
			must(t, f.d.Released(f.e, modelParts[0]))
			want := at[1:2]
			if committed != 0 {
				want = nil
			}
			if got := positions(f.pump()[1]); !slices.Equal(got, want) {
				t.Errorf("then %v is handed out, want %v", got, want)
			}
		})
	}
}

// Cursors pass an event whose guard is false, and the settled events that follow it. None of those
// is redelivered.
func TestEventsSettledAfterSkippedGuardAreNotRedelivered(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{})
	list := publish(t, f.e, 1000, timeline.Batch{
		Partition: modelParts[0], Events: []timeline.NewEvent{{OnlyIf: []byte("x")}, {}, {}, {}},
	})
	f.ack(0, list[1].Position, list[2].Position)
	f.open(1, 0, modelParts[0]) // the member takes nothing yet
	f.skip(list[0].Position)
	f.tell(1, SessionUpdate{Granted: 10})
	if got := positions(f.pump()[1]); !slices.Equal(got, []base.Position{list[3].Position}) {
		t.Errorf("handed out are %v of %+v", got, list)
	}
}

// skip decides that the guard of an event in the first partition is false.
func (f *fixture) skip(pos base.Position) {
	t := f.t
	id, b := base.Attempt{Random: 7}, f.e.NewBatch(true)
	skip := timeline.Item{Partition: modelParts[0], Decide: &timeline.Decision{Position: pos, Skip: true}}
	p, err := timeline.Prepare(eventEnv(b, 1000), []timeline.Item{skip})
	must(t, err)
	must(t, p.Rejected(base.RequestID{}))
	_, err = p.Mark(base.Holder{Attempt: id})
	must(t, err)
	end := timeline.Ending{
		Env: eventEnv(b, 1000), Attempt: id,
		Committed: base.TimestampAt(2000),
	}
	_, _, err = end.In(base.PointSpan(keys.Partition(modelParts[0])))
	must(t, err)
	must(t, b.Commit(false))
	must(t, f.d.Released(f.e, modelParts[0]))
}
