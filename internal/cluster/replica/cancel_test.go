package replica

import (
	"testing"

	"github.com/almanacdb/almanac/internal/cluster/dispatch"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// cancel cancels an event of partition 0 and returns the answer.
func (g *rig) cancel(id string) timeline.ChangeResult {
	g.t.Helper()
	env, err := command.Encode(command.Header{Kind: command.KindCancel, SpanEpoch: 1}, &timeline.Cancel{
		Partition: base.PartitionID{Topic: topic}, Events: []timeline.Ref{{MessageID: id}}})
	g.must(err)
	return g.do(env, 0).result.Changes[0].Result
}

func TestE8CancelDistinguishesWithdrawnFromDelivered(t *testing.T) {
	g := subscribed(t)
	g.anchored(1000)
	want := func(id string, want timeline.ChangeResult) {
		t.Helper()
		if got := g.cancel(id); got != want {
			t.Errorf("the cancel of %s is answered %d, want %d", id, got, want)
		}
	}
	g.do(publish("pending", 9000), base.TimestampAt(1002))
	g.do(publish("due", 0), base.TimestampAt(1003))
	g.do(publish("later", 0), base.TimestampAt(1004))
	want("pending", timeline.ResultCancelled)
	want("due", timeline.ResultWithdrawn)
	want("due", timeline.ResultAlreadyCancelled)
	g.m.lease = true
	g.open(1, 1)
	if ids := g.deliveries(); len(ids) != 2 || ids[0] != "e" || ids[1] != "later" {
		t.Errorf("handed out %v", ids)
	}
	want("later", timeline.ResultDelivered)
	g.turn(&SessionClose{Session: dispatch.SessionID{Gateway: 2, ID: 1}})
	g.open(2, 1)
	if ids := g.deliveries(); len(ids) != 1 || ids[0] != "e" {
		t.Errorf("handed out %v, and the rest was cancelled", ids)
	}
	// What fell due under an earlier orderer may have been handed out by it.
	g.do(publish("before", 0), base.TimestampAt(1005))
	g.m.lease = false
	g.do(publish("unseen", 0), base.TimestampAt(1006))
	g.m.follow(102, 99)
	g.commit()
	g.serve()
	want("unseen", timeline.ResultDelivered)
}

func TestE11AMovedEventFallsDueAtItsNewTime(t *testing.T) {
	g := pending(t, 3000)
	env, err := command.Encode(command.Header{Kind: command.KindMove, SpanEpoch: 1}, &timeline.Move{
		Partition: base.PartitionID{Topic: topic}, Event: timeline.Ref{MessageID: "e"}, DueMS: 2000})
	g.must(err)
	if c := g.do(env, base.TimestampAt(1500)).result.Changes[0]; c.Result != timeline.ResultMoved ||
		c.Position.DueMS != 2000 {
		t.Fatalf("answered %+v", c)
	}
	if next := g.r.Visible().NextDueMS; next != 2000 {
		t.Errorf("next due at %d", next)
	}
}
