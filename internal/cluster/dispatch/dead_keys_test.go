package dispatch

import (
	"fmt"
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func (w *worker) exhaust(d *wire.Delivery) {
	w.t.Helper()
	b := timeline.SettleBatch{Partition: d.Partition, Group: 1, Generation: d.Generation, Failures: []timeline.Failure{
		{Position: d.Event.Position, Kind: timeline.FailureNack, Attempt: d.Attempt},
	}}
	if o := w.settle(&timeline.Settle{Batches: []timeline.SettleBatch{b}})[0]; o != timeline.Dead {
		w.t.Fatalf("the nack of %v has the outcome %d", d.Event.Position, o)
	}
}

func (w *worker) changeLetter(number uint64, redrive bool) {
	var unblocked []timeline.GroupKey
	b := w.e.NewBatch(true)
	_, retrying, err := timeline.ApplyDeadLetterOp(eventEnv(b, 0).ReportingUnblocked(&unblocked),
		&timeline.DeadLetterOp{Partition: modelParts[0], Group: 1, Numbers: []uint64{number}, Redrive: redrive})
	must(w.t, err)
	must(w.t, b.Commit(false))
	if redrive {
		must(w.t, w.d.Changed(w.e, &command.GroupChange{Partition: modelParts[0], Group: 1, Retrying: retrying}))
	}
	for _, key := range unblocked {
		w.d.Unblocked(key)
	}
}

// Both the number of blocked keys and the backlog of each exceed the window. The worker checks that
// the dispatcher tracks few events.
func TestBlockedKeysNeitherFillMemoryNorDelayOtherKeys(t *testing.T) {
	const blockedKeys, backlog = 3 * smallWindow, 2 * smallWindow
	w := newWorker(t, timeline.Policy{Mode: timeline.Ordered, MaxAttempts: 1})
	var keys []string
	for i := range blockedKeys {
		keys = append(keys, fmt.Sprint(i))
		w.keyed(keys[i])
		w.exhaust(&w.ask(1)[0])
	}
	w.keyed(slices.Repeat(keys, backlog)...)
	for range 2 {
		w.keyed("free", "free")
		if got := keysOf(w.drain()); got != "freefree" {
			t.Fatalf("got the keys %q", got)
		}
		l := w.d.partitionFor(modelParts[0], 1)
		if len(l.keyQueues) > len(l.items) || w.d.NextReady() != 0 {
			t.Fatalf("%d keys have queues for %d events, and the next is ready at %d",
				len(l.keyQueues), len(l.items), w.d.NextReady())
		}
		w.changeLeader()
	}
	w.drain()
	for number, redrive := range []bool{true, false} {
		w.changeLetter(uint64(number), redrive)
		all := w.drain()
		if len(all) == 0 || all[0].Replayed != redrive {
			t.Fatalf("after letter %d, got %v", number, all)
		}
		inOrder := slices.IsSortedFunc(all, func(a, b wire.Delivery) int {
			return a.Event.Position.Compare(b.Event.Position)
		})
		later := slices.DeleteFunc(all, func(d wire.Delivery) bool { return d.Replayed })
		if !inOrder || len(later) != backlog {
			t.Fatalf("after letter %d, got %d later events; in order: %t", number, len(later), inOrder)
		}
	}
}
