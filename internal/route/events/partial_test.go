package events

import (
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// idsOfBothPartitions returns a message ID of partition 0 and one of partition 1.
func idsOfBothPartitions() (ids [2]string) {
	for i := 0; ids[0] == "" || ids[1] == ""; i++ {
		id := strconv.Itoa(i)
		ids[PartitionOf(&timeline.NewEvent{MessageID: id}, 2, 0)] = id
	}
	return ids
}

func TestCancelOfSomePartitionsHasUnknownOutcome(t *testing.T) {
	busy := fault.New(fault.Busy, "the queue is full")
	for _, want := range []fault.Kind{fault.UnknownOutcome, fault.Busy} {
		synctest.Test(t, func(t *testing.T) {
			p, ids := newPublishing(t), idsOfBothPartitions()
			var err error
			go func() {
				_, err = p.g.Cancel(t.Context(), base.RequestID{Client: 1, Number: 1}, "t",
					[]Ref{{Ref: timeline.Ref{MessageID: ids[0]}}, {Ref: timeline.Ref{MessageID: ids[1]}}})
			}()
			synctest.Wait()
			if p.fail(0, busy); want == fault.Busy {
				p.fail(1, busy)
			} else {
				res := &command.Result{Changes: []timeline.Changed{{Result: timeline.ResultCancelled}}}
				p.reply(1, &wire.Reply{Body: command.EncodeResult(nil, res)})
			}
			if fault.KindOf(err) != want {
				t.Errorf("got %s (%v), want %s", fault.KindOf(err), err, want)
			}
		})
	}
}

// The first attempt publishes one event and runs into a lock for the other. Then its retry fails.
func TestPublishKeepsResultsOfEarlierAttempt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, ids := newPublishing(t), idsOfBothPartitions()
		var results []Published
		go func() {
			results, _ = p.g.Publish(t.Context(), Batch{
				Topic: "t", Events: []timeline.NewEvent{{MessageID: ids[0]}, {MessageID: ids[1]}},
				Request: base.RequestID{Client: 1, Number: 1},
			})
		}()
		synctest.Wait()
		p.reply(0, &wire.Reply{Body: command.EncodeResult(nil, &command.Result{Published: []timeline.Published{
			{Outcome: timeline.OutcomePublished},
			{Outcome: timeline.OutcomeRejected, Rejection: fault.New(fault.Locked, "a transaction has locked the ID")},
		}})})
		<-time.After(50 * time.Millisecond)
		p.sent(1)
		p.fail(1, fault.New(fault.Busy, "the queue is full"))
		if len(results) != 2 || results[0].Err != nil || fault.KindOf(results[1].Err) != fault.Busy {
			t.Errorf("the results are %+v", results)
		}
	})
}
