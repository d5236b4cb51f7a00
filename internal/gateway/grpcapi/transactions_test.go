package grpcapi

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func TestCommit(t *testing.T) {
	var got *mvcc.Update
	r := &routes{
		update: func(u *mvcc.Update, _ []timeline.Item) (base.Timestamp, error) { got = u; return 9, nil },
		stamp:  func() (base.Timestamp, error) { return 7, nil },
	}
	txns := almanacv1.NewTransactionsClient(serve(t, r, Limits{KeyBytes: 5}))
	ctx, k := testContext(t), []byte("k")
	if b, err := txns.Begin(ctx, &almanacv1.BeginRequest{}); err != nil || b.Snapshot != 7 {
		t.Fatal(b, err)
	}
	put := func(p *almanacv1.PutRequest) *almanacv1.TxnItem {
		return &almanacv1.TxnItem{Item: &almanacv1.TxnItem_Put{Put: p}}
	}
	del := func(d *almanacv1.DeleteRequest) *almanacv1.TxnItem {
		return &almanacv1.TxnItem{Item: &almanacv1.TxnItem_Delete{Delete: d}}
	}
	read := []*almanacv1.RangeRequest{{Key: []byte("r"), Prefix: true}}
	c, err := txns.Commit(ctx, &almanacv1.CommitRequest{
		Snapshot: 7, Reads: read, Items: []*almanacv1.TxnItem{
			put(&almanacv1.PutRequest{Key: k, Value: []byte("v")}), del(&almanacv1.DeleteRequest{Key: []byte("d")}),
		},
	})
	if err != nil || c.Revision != 9 || got.Snapshot != 7 || string(keys.UserKey(got.Reads[0].End)) != "s" ||
		string(got.Writes[0].Value) != "v" || !got.Writes[1].Delete {
		t.Fatal(c, got, err)
	}
	for name, x := range map[string]struct {
		want fault.Kind
		r    *almanacv1.CommitRequest
	}{
		"nothing": {fault.Invalid, &almanacv1.CommitRequest{}},
		"no item": {fault.Invalid, &almanacv1.CommitRequest{Items: []*almanacv1.TxnItem{{}}}},
		"no key": {fault.Invalid,
			&almanacv1.CommitRequest{Items: []*almanacv1.TxnItem{put(&almanacv1.PutRequest{})}}},
		"long key": {fault.TooLarge,
			&almanacv1.CommitRequest{Items: []*almanacv1.TxnItem{put(&almanacv1.PutRequest{Key: []byte("longer")})}}},
		"twice": {fault.Invalid, &almanacv1.CommitRequest{
			Items: []*almanacv1.TxnItem{put(&almanacv1.PutRequest{Key: k}), del(&almanacv1.DeleteRequest{Key: k})},
		}},
		"condition": {fault.Invalid,
			&almanacv1.CommitRequest{Items: []*almanacv1.TxnItem{put(&almanacv1.PutRequest{Key: k, IfAbsent: true})}}},
		"request id inside": {fault.Invalid, &almanacv1.CommitRequest{
			Items: []*almanacv1.TxnItem{del(&almanacv1.DeleteRequest{Key: k, RequestId: &almanacv1.RequestId{}})},
		}},
		"empty request id": {fault.Invalid, &almanacv1.CommitRequest{
			RequestId: &almanacv1.RequestId{}, Items: []*almanacv1.TxnItem{put(&almanacv1.PutRequest{Key: k})},
		}},
		"lease": {fault.Invalid,
			&almanacv1.CommitRequest{Items: []*almanacv1.TxnItem{put(&almanacv1.PutRequest{Key: k, Lease: 1})}}},
		"span": {fault.Invalid,
			&almanacv1.CommitRequest{Items: []*almanacv1.TxnItem{del(&almanacv1.DeleteRequest{Key: k, Prefix: true})}}},
		"no snapshot": {fault.Invalid,
			&almanacv1.CommitRequest{Reads: read, Items: []*almanacv1.TxnItem{put(&almanacv1.PutRequest{Key: k})}}},
		"no revision": {fault.Invalid, &almanacv1.CommitRequest{
			Snapshot: 1 << 63, Reads: read, Items: []*almanacv1.TxnItem{put(&almanacv1.PutRequest{Key: k})},
		}},
		"reads no key": {fault.Invalid, &almanacv1.CommitRequest{
			Snapshot: 1, Reads: []*almanacv1.RangeRequest{{}},
			Items: []*almanacv1.TxnItem{put(&almanacv1.PutRequest{Key: k})},
		}},
	} {
		if _, err := txns.Commit(ctx, x.r); err == nil {
			t.Errorf("%s: no error", name)
		} else if got := detail(t, err).Reason; got != x.want.String() {
			t.Errorf("%s: %s, not %s: %v", name, got, x.want, err)
		}
	}
}

// Event items are converted to events.Op values, and a rejection identifies the item and the event
// as the client specified them.
func TestCommitOfEvents(t *testing.T) {
	r := &routes{}
	txns := almanacv1.NewTransactionsClient(serve(t, r, Limits{PayloadBytes: 5}))
	publish := func(p *almanacv1.PublishRequest) *almanacv1.TxnItem {
		return &almanacv1.TxnItem{Item: &almanacv1.TxnItem_Publish{Publish: p}}
	}
	put := &almanacv1.TxnItem{Item: &almanacv1.TxnItem_Put{Put: &almanacv1.PutRequest{Key: []byte("k")}}}
	cancel := &almanacv1.TxnItem{
		Item: &almanacv1.TxnItem_Cancel{
			Cancel: &almanacv1.EventsCancelRequest{
				Topic: "t", Events: []*almanacv1.EventRef{{MessageId: "a"}, {MessageId: "b"}},
			},
		},
	}
	move := &almanacv1.TxnItem{
		Item: &almanacv1.TxnItem_Reschedule{
			Reschedule: &almanacv1.EventsRescheduleRequest{
				Topic: "t", Event: &almanacv1.EventRef{MessageId: "c"}, DelayMs: 5,
			},
		},
	}
	ack := func(acks ...*almanacv1.Ack) *almanacv1.TxnItem {
		return &almanacv1.TxnItem{
			Item: &almanacv1.TxnItem_Ack{Ack: &almanacv1.TxnAck{Topic: "t", Group: "g", Acks: acks}},
		}
	}
	at := func(n uint64) *almanacv1.Position { return &almanacv1.Position{DueMs: 1, Sequence: n} }
	all := &almanacv1.CommitRequest{Items: []*almanacv1.TxnItem{
		cancel, put, publish(&almanacv1.PublishRequest{Topic: "t", Events: []*almanacv1.NewEvent{{MessageId: "d"}}}),
		move,
		ack(&almanacv1.Ack{Positions: []*almanacv1.Position{at(1)}, Generation: 4},
			&almanacv1.Ack{Partition: 3, Positions: []*almanacv1.Position{at(2), at(3)}, Attempts: []uint32{5}}),
	}}
	for index, want := range []*almanacv1.RefusedItem{
		{Item: 0, Event: 0, Answer: "EVENT_ANSWER_ALREADY_CANCELLED", Reason: "too_large"},
		{Item: 0, Event: 1, Answer: "EVENT_ANSWER_ALREADY_CANCELLED", Reason: "too_large"},
		{Item: 2, Answer: "PUBLISH_OUTCOME_CONFLICT", Reason: "too_large"},
		{Item: 3, Answer: "EVENT_ANSWER_ALREADY_CANCELLED", Reason: "too_large"},
		{Item: 4, Event: 0, Answer: "ACK_OUTCOME_WINDOW_FULL", Reason: "too_large"},
		{Item: 4, Event: 2, Answer: "ACK_OUTCOME_WINDOW_FULL", Reason: "too_large"},
	} {
		if index == 5 {
			index++
		}
		r.update = func(u *mvcc.Update, items []timeline.Item) (base.Timestamp, error) {
			if len(u.Writes) != 1 || len(items) != 7 {
				t.Errorf("%d writes and %d items", len(u.Writes), len(items))
			}
			f := fault.New(fault.ItemRefused, "no")
			f.Item = &fault.Item{Index: uint32(index), Result: 4, Reason: fault.TooLarge}
			return 0, f
		}
		_, err := txns.Commit(testContext(t), all)
		if name := []string{`"a"`, `"b"`, `"d"`, `"c"`, "1-1", "", "1-3"}[index]; !strings.Contains(err.Error(),
			"event "+name+" of topic t: no") {
			t.Errorf("the error of %s is %v", name, err)
		}
		if d := detail(t, err); d.Reason != "item_refused" || !proto.Equal(d.Refused, want) {
			t.Errorf("item %d is refused as %v", index, d)
		}
	}
	if got := r.acts[3].Ack; len(got) != 3 || got[0].Generation != 4 || got[2].Partition != 3 ||
		got[2].Attempt != 5 || got[2].Position.Seq != 3 || r.acts[3].Group != "g" {
		t.Errorf("the acks became %+v", got)
	}
	if got := r.acts[2]; got.Move.MessageID != "c" || got.To.DelayMS != 5 {
		t.Errorf("the move became %+v", got)
	}
	many := publish(&almanacv1.PublishRequest{Topic: "t", Events: make([]*almanacv1.NewEvent, mvcc.MaxOps)})
	for name, x := range map[string]struct {
		want  fault.Kind
		items []*almanacv1.TxnItem
	}{
		"too many": {fault.TooLarge, []*almanacv1.TxnItem{put, many}},
		"no topic": {fault.Invalid,
			[]*almanacv1.TxnItem{publish(&almanacv1.PublishRequest{Events: []*almanacv1.NewEvent{{}}})}},
		"no event": {fault.Invalid, []*almanacv1.TxnItem{publish(&almanacv1.PublishRequest{Topic: "t"})}},
		"request id": {fault.Invalid, []*almanacv1.TxnItem{
			publish(&almanacv1.PublishRequest{
				Topic: "t", Events: []*almanacv1.NewEvent{{}}, RequestId: &almanacv1.RequestId{},
			}),
		}},
		"large payload": {fault.TooLarge, []*almanacv1.TxnItem{
			publish(&almanacv1.PublishRequest{Topic: "t", Events: []*almanacv1.NewEvent{{Payload: []byte("longer")}}}),
		}},
		"no name": {fault.Invalid, []*almanacv1.TxnItem{
			{Item: &almanacv1.TxnItem_Cancel{
				Cancel: &almanacv1.EventsCancelRequest{Topic: "t", Events: []*almanacv1.EventRef{{}}},
			}},
		}},
		"move of nothing": {fault.Invalid, []*almanacv1.TxnItem{
			{Item: &almanacv1.TxnItem_Reschedule{Reschedule: &almanacv1.EventsRescheduleRequest{Topic: "t"}}},
		}},
		"ack up to": {fault.Invalid, []*almanacv1.TxnItem{ack(&almanacv1.Ack{UpTo: at(1)})}},
		"attempts": {fault.Invalid, []*almanacv1.TxnItem{
			ack(&almanacv1.Ack{Positions: []*almanacv1.Position{at(1), at(2), at(3)}, Attempts: []uint32{1, 2}}),
		}},
	} {
		r.update = nil
		if _, err := txns.Commit(testContext(t), &almanacv1.CommitRequest{Items: x.items}); err == nil {
			t.Errorf("%s: no error", name)
		} else if got := detail(t, err).Reason; got != x.want.String() {
			t.Errorf("%s: %s, not %s: %v", name, got, x.want, err)
		}
	}
}
