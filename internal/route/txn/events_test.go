package txn_test

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/routertest"
)

func partition(n base.Partition) base.PartitionID { return base.PartitionID{Topic: 1, Partition: n} }

// find returns the event with a message id; nil if there is none.
func find(t *testing.T, c *routertest.Cluster, p base.Partition, ref timeline.Ref) *timeline.Found {
	t.Helper()
	reply, err := c.Routers[0].ReadEvents(t.Context(), &wire.EventRead{Topic: 1, From: p, To: p + 1, Find: &ref})
	if err != nil {
		t.Fatal(err)
	}
	return reply.Found
}

func refusedItem(t *testing.T, err error, index uint32, answer uint8) {
	t.Helper()
	if f := fault.As(err); f == nil || f.Kind != fault.ItemRefused || f.Item == nil || f.Item.Index != index ||
		f.Item.Result != answer {
		t.Errorf("got %v, want item %d to be refused with answer %d", err, index, answer)
	}
}

// One transaction writes keys, and publishes, cancels, moves and acks events in several partitions.
// If one operation fails, none takes effect.
func TestCommitIsAtomicOverKeysAndEvents(t *testing.T) {
	c := routertest.New(t, "m")
	commit := func(items []timeline.Item, writes ...mvcc.Write) error {
		t.Helper()
		_, err := c.Txns[0].Commit(t.Context(), base.RequestAttempt{}, &mvcc.Update{Writes: writes}, items)
		return err
	}
	later := time.Now().Add(time.Hour).UnixMilli()
	ship := &timeline.NewEvent{MessageID: "ship", Payload: []byte("parcel"), DueMS: later}
	pay := &timeline.NewEvent{MessageID: "pay", OrderingKey: []byte("order 1"), DueMS: later}
	order := []timeline.Item{
		{Partition: partition(2), Publish: ship}, {Partition: partition(0), Publish: pay},
		{Partition: partition(0), Publish: &timeline.NewEvent{Payload: []byte("now")}},
	}
	if err := commit(order, put("a", "1"), put("z", "1")); err != nil {
		t.Fatal(err)
	}
	paid := timeline.Ref{MessageID: "pay", KeyDigest: timeline.KeyDigest(pay.OrderingKey)}
	shipped := timeline.Ref{MessageID: "ship"}
	for p, ref := range map[base.Partition]timeline.Ref{0: paid, 2: shipped} {
		if e := find(t, c, p, ref); e == nil || e.Event.Position.DueMS != later {
			t.Fatalf("event %s is %+v", ref.MessageID, e)
		}
	}
	if _, got := read(t, c, 1, 0, "a", "z"); got[0] != 1 || got[1] != 1 {
		t.Fatalf("the keys are %v", got)
	}

	err := commit([]timeline.Item{
		{Partition: partition(2), Cancel: &shipped},
		{Partition: partition(0), Cancel: &timeline.Ref{MessageID: "none"}},
	}, put("a", "2"))
	refusedItem(t, err, 1, uint8(timeline.ResultNotFound))
	if _, got := read(t, c, 1, 0, "a"); got[0] != 1 {
		t.Errorf("a refused transaction wrote %v", got)
	}
	move := &timeline.Move{Event: paid, DueMS: later + 5}
	if err := commit([]timeline.Item{
		{Partition: partition(2), Cancel: &shipped}, {Partition: partition(0), Move: move},
	}); err != nil {
		t.Fatal(err)
	}
	if e := find(t, c, 2, shipped); e != nil {
		t.Errorf("the cancelled event is %+v", e)
	}
	if e := find(t, c, 0, paid); e == nil || e.Event.Position.DueMS != later+5 ||
		e.Event.Handle.DueMS != later {
		t.Errorf("the moved event is %+v", e)
	}

	const group = base.GroupID(7)
	create := &timeline.CreateGroup{
		Group: group, Start: timeline.Start{Rule: timeline.StartEarliest}, Partitions: []base.PartitionID{partition(0)},
	}
	create.Policy.Version = 1
	if _, err := c.Routers[0].Propose(t.Context(), base.PointSpan(keys.Partition(partition(0))),
		command.Header{Kind: command.KindCreateGroup}, create); err != nil {
		t.Fatal(err)
	}
	reply, err := c.Routers[0].ReadEvents(t.Context(), &wire.EventRead{
		Topic: 1, From: 0, To: 1, List: &timeline.List{
			Filter: timeline.Filter{States: timeline.Pending | timeline.Due}, Events: 10, Bytes: 1 << 20,
		},
	})
	if err != nil || len(reply.Page.Events) != 2 {
		t.Fatalf("the events are %+v, %v", reply, err)
	}
	acks := []timeline.Item{
		{Partition: partition(0), Ack: &timeline.Ack{Group: group, Position: reply.Page.Events[0].Position}},
	}
	if err := commit(acks, put("done", "1")); err != nil {
		t.Fatal(err)
	}
	refusedItem(t, commit(acks, put("done", "2")), 0, uint8(timeline.Already))
	if _, got := read(t, c, 1, 0, "done"); got[0] != 1 {
		t.Errorf("done is %v", got)
	}
}

// The route to the topic arrives after the deadline, when the caller has been told that nothing was
// written.
func TestCommitStartsNoAttemptAfterItsTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		// One lookup does not cache the routes of so many ranges.
		c := routertest.New(t, strings.Fields("b c d e f g h i j k l m n o p q r s t u")...)
		read(t, c, 1, 0, "a")
		by, _ := newRequest(t, c)
		release := c.Delay(func(call *wire.Call) bool { return call.Range == base.SystemRange })
		defer release()

		ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
		defer cancel()
		u := &mvcc.Update{Writes: []mvcc.Write{put("a", "1")}}
		publish := []timeline.Item{{Partition: partition(0), Publish: &timeline.NewEvent{MessageID: "pay"}}}
		if _, err := c.Txns[1].Commit(ctx, by, u, publish); fault.KindOf(err) != fault.Deadline {
			t.Fatalf("the commit returned %v, want a timeout without effect", err)
		}
		release()
		<-time.After(time.Second)
		if current(t, c, "a").Version != 0 || find(t, c, 0, timeline.Ref{MessageID: "pay"}) != nil {
			t.Error("the transaction took effect after its timeout")
		}
	})
}
