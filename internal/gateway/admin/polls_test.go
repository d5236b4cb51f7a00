package admin

import (
	"context"
	"errors"
	"maps"
	"testing"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

func TestGroupHourCountsPollsAndTransactions(t *testing.T) {
	s := New(Options{})
	s.SetMember(newCluster())
	call := func(req, resp any, err error) {
		_, _ = s.Unary(t.Context(), req, &grpc.UnaryServerInfo{FullMethod: "/service/method"},
			func(context.Context, any) (any, error) { return resp, err })
	}
	want := func(what string, delivered, acked uint32) {
		t.Helper()
		if got := s.groups.get(groupName{"t", "g"}).current; got.Delivered != delivered || got.Acked != acked {
			t.Errorf("after %s: %+v, want %d deliveries and %d acks", what, got, delivered, acked)
		}
	}
	call(&almanacv1.ReceiveRequest{Topic: "t", Group: "g"},
		&almanacv1.ReceiveResponse{Events: []*almanacv1.Delivery{delivery(1, 1), delivery(1, 2)}}, nil)
	want("a poll", 2, 0)
	results := []*almanacv1.Settled{
		{Outcome: almanacv1.AckOutcome_ACK_OUTCOME_DONE}, {Outcome: almanacv1.AckOutcome_ACK_OUTCOME_RETRYING},
		{Outcome: almanacv1.AckOutcome_ACK_OUTCOME_EXTENDED}, {Error: &almanacv1.Error{}},
	}
	call(&almanacv1.UpdateDeliveriesRequest{Topic: "t", Group: "g"},
		&almanacv1.UpdateDeliveriesResponse{Results: results}, nil)
	want("an ack", 2, 1)

	commit := &almanacv1.CommitRequest{Items: []*almanacv1.TxnItem{{Item: &almanacv1.TxnItem_Ack{Ack: &almanacv1.TxnAck{
		Topic: "t", Group: "g", DeliveryIds: []string{"a"},
		Acks: []*almanacv1.Ack{{Positions: make([]*almanacv1.Position, 2)}},
	}}}}}
	call(commit, nil, errors.New("conflict"))
	call(commit, &almanacv1.CommitResponse{}, nil)
	want("a commit", 2, 4)
	_ = streamed(s, almanacv1.KV_Stream_FullMethodName, &script{in: []any{&almanacv1.StreamRequest{
		Calls: []*almanacv1.StreamCall{
			{Id: 1, Request: &almanacv1.StreamCall_Commit{Commit: commit}},
			{Id: 2, Request: &almanacv1.StreamCall_Commit{Commit: commit}},
		},
	}}}, &almanacv1.StreamResponse{Replies: []*almanacv1.StreamReply{
		{Id: 1}, {Id: 2, Response: &almanacv1.StreamReply_Error{Error: &almanacv1.Error{Code: 10}}},
	}})
	want("a commit on a stream", 2, 7)
}

func TestCountSettledCountsEveryResult(t *testing.T) {
	done := &almanacv1.Settled{Outcome: almanacv1.AckOutcome_ACK_OUTCOME_DONE}
	dead := &almanacv1.Settled{Outcome: almanacv1.AckOutcome_ACK_OUTCOME_DEAD}
	extended := &almanacv1.Settled{Outcome: almanacv1.AckOutcome_ACK_OUTCOME_EXTENDED}
	failed := &almanacv1.Settled{Error: &almanacv1.Error{}}
	s := New(Options{})
	s.CountSettled("t", "g", []*almanacv1.Settled{done, done, dead, extended, extended, failed, failed, done})
	families, err := s.registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	got := map[string]float64{}
	for _, f := range families {
		for _, m := range f.GetMetric() {
			if n := m.GetCounter().GetValue(); f.GetName() == "almanac_events_acked_total" && n > 0 {
				got[m.GetLabel()[0].GetValue()] = n
			}
		}
	}
	if want := map[string]float64{"done": 3, "dead": 1, "failed": 2}; !maps.Equal(got, want) {
		t.Errorf("the counts are %v, not %v", got, want)
	}
}
