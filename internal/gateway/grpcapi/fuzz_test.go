package grpcapi

import (
	"bytes"
	"context"
	"testing"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func addMessages(f *testing.F, messages ...proto.Message) {
	for _, m := range messages {
		b, err := proto.Marshal(m)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(b)
	}
}

// refusing returns routes that refuse every request, after checking that it can be sent to
// another node.
func refusing(t *testing.T) *routes {
	refusal := fault.New(fault.Busy, "refused")
	return &routes{
		read: func(_ context.Context, req wire.ReadRequest) (wire.ReadReply, error) {
			var again wire.ReadRequest
			if err := again.Decode(req.Append(nil)); err != nil {
				t.Errorf("%+v was let through: %v", req, err)
			}
			return wire.ReadReply{}, refusal
		},
		scan: func([]mvcc.Op, base.Timestamp, bool) ([]mvcc.RangeResult, base.Timestamp, error) {
			return nil, 0, refusal
		},
		txn: func(_ context.Context, txn *mvcc.Txn) (*mvcc.TxnResult, base.Timestamp, error) {
			if _, err := command.Encode(command.Header{Kind: command.KindTxn}, txn); err != nil {
				t.Errorf("%+v was let through: %v", txn, err)
			}
			return nil, 0, refusal
		},
		update: func(u *mvcc.Update, items []timeline.Item) (base.Timestamp, error) {
			if _, err := command.Encode(command.Header{Kind: command.KindUpdate}, u); err != nil &&
				(len(u.Writes) > 0 || len(items) == 0) {
				t.Errorf("%+v was let through: %v", u, err)
			}
			return 0, refusal
		},
		stamp: func() (base.Timestamp, error) { return 0, refusal },
		publish: func(_ string, events []timeline.NewEvent) ([]events.Published, error) {
			p := &timeline.Publish{Batches: []timeline.Batch{{Partition: base.PartitionID{Topic: 7}, Events: events}}}
			if _, err := command.Encode(command.Header{Kind: command.KindPublish}, p); err != nil {
				t.Errorf("%+v was let through: %v", events, err)
			}
			return nil, refusal
		},
	}
}

// Every call on a KV stream is either invalid or can be sent to another node.
func FuzzStreamCall(f *testing.F) {
	key := []byte("k")
	put := &almanacv1.PutRequest{Key: key, Value: []byte("v"), IfRevision: 7}
	scan := &almanacv1.RangeRequest{Key: key, Limit: 3}
	addMessages(f,
		&almanacv1.StreamCall{
			Id: 1, TimeoutMs: 5, Request: &almanacv1.StreamCall_Get{Get: &almanacv1.GetRequest{Key: key}},
		},
		&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Put{Put: put}},
		&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Range{Range: scan}},
		&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Delete{Delete: &almanacv1.DeleteRequest{}}},
		&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Txn{Txn: &almanacv1.TxnRequest{}}},
		&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Begin{Begin: &almanacv1.BeginRequest{}}},
		&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Commit{Commit: &almanacv1.CommitRequest{
			Snapshot: 5, Reads: []*almanacv1.RangeRequest{{Key: key}},
			Items: []*almanacv1.TxnItem{{Item: &almanacv1.TxnItem_Put{Put: &almanacv1.PutRequest{Key: key}}}},
		}}},
		&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Commit{Commit: &almanacv1.CommitRequest{Items: []*almanacv1.TxnItem{
			{Item: &almanacv1.TxnItem_Publish{
				Publish: &almanacv1.PublishRequest{Topic: "t", Events: []*almanacv1.NewEvent{{MessageId: "id"}}},
			}},
			{Item: &almanacv1.TxnItem_Reschedule{
				Reschedule: &almanacv1.EventsRescheduleRequest{Topic: "t", Event: &almanacv1.EventRef{MessageId: "id"}},
			}},
			{Item: &almanacv1.TxnItem_Ack{
				Ack: &almanacv1.TxnAck{
					Topic: "t", Group: "g", Acks: []*almanacv1.Ack{{Positions: []*almanacv1.Position{{DueMs: 1}}}},
				},
			}},
		}}}},
	)
	f.Fuzz(func(t *testing.T, b []byte) {
		call := &almanacv1.StreamCall{}
		if proto.Unmarshal(b, call) != nil {
			return
		}
		call.TimeoutMs = 0
		kv := New(with(refusing(t), Options{Cluster: testCluster, Node: node{}})).kv
		reply := kv.execute(t.Context(), (&admission.MemoryLimiter{}).Begin(), call)
		if r := reply.GetError().GetDetail().GetReason(); reply.GetError() != nil && r == fault.Internal.String() {
			t.Errorf("%v: got %v", call, reply.GetError())
		}
		if weight(call) < 0 || replyWeight(reply) < 0 {
			t.Errorf("%v has a negative weight", call)
		}
	})
}

// Every published event is either invalid or can be sent to another node.
func FuzzPublish(f *testing.F) {
	addMessages(f,
		&almanacv1.PublishRequest{Topic: "t", Events: []*almanacv1.NewEvent{
			{Payload: []byte("p"), OrderingKey: []byte("k"), MessageId: "id",
				Headers: []*almanacv1.Header{{Name: "n", Value: []byte("v")}}}, {},
		}},
		&almanacv1.PublishRequest{Topic: "t\x00"},
	)
	f.Fuzz(func(t *testing.T, b []byte) {
		r := &almanacv1.PublishRequest{}
		if proto.Unmarshal(b, r) != nil || len(r.Events) == 0 {
			return
		}
		events := New(with(refusing(t), Options{Cluster: testCluster, Node: node{}})).events
		if _, err := events.Publish(t.Context(), r); err == nil || detail(t, err).Reason == fault.Internal.String() {
			t.Errorf("%v: got %v", r, err)
		}
	})
}

// Clients store resume tokens and send them back, possibly to a later server version.
func FuzzToken(f *testing.F) {
	m := events.Mark{Topic: 4, Place: timeline.Place{DueMS: 300, Partition: 3, Seq: 8}, EndMS: 500}
	if got := resumeToken(m); !bytes.Equal(got, []byte{4, 0xac, 2, 3, 8, 0xf4, 3}) {
		f.Errorf("the token of %+v is %x", m, got)
	}
	f.Add(resumeToken(m))
	f.Add([]byte(nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		m, err := markOf(b)
		if err != nil {
			if fault.KindOf(err) != fault.Invalid {
				t.Errorf("%x is refused with %v", b, err)
			}
			return
		}
		if again, err := markOf(resumeToken(m)); len(b) > 0 && m.Place != timeline.EndOfList &&
			(err != nil || again != m) {
			t.Errorf("%x is %+v, then %+v, %v", b, m, again, err)
		}
	})
}
