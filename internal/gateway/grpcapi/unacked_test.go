package grpcapi

import (
	"fmt"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A cumulative ack (up_to) covers the stream's unsettled deliveries, and can be retried after a
// failure.
func TestAckUpTo(t *testing.T) {
	sub := newSubscription(4)
	r := withSubscription(sub)
	p := &proposals{make(chan []timeline.SettleBatch, 1), make(chan error, 1)}
	r.ack = p.ack
	s := openSubscription(t, r, Limits{}, 7)
	s.receive()
	for seq := range uint64(7) {
		sub.feed <- delivery(seq)
	}
	for n := 0; n < 7; {
		n += len(s.receive().GetDeliveries().GetEvents())
	}
	id := uint64(0)
	settled := func(m *almanacv1.SubscribeRequest, respond error, want string) {
		t.Helper()
		p.answer <- respond
		s.send(m)
		got := ""
		for _, b := range <-p.made {
			for i, pos := range b.Acks {
				got += fmt.Sprint(pos.Seq, "/", b.Attempts[i], " ")
			}
			got += fmt.Sprint(len(b.Failures))
		}
		if got != want {
			t.Errorf("settled %q, want %q", got, want)
		}
		id++
		if e := s.results(1)[id].GetError(); e == nil != (respond == nil) {
			t.Errorf("got %v", e)
		}
	}
	upTo := func(seq uint64) *almanacv1.SubscribeRequest {
		return acks(&almanacv1.Ack{
			AckId: id + 1, Partition: 1, UpTo: &almanacv1.Position{DueMs: 100, Sequence: seq}, Attempts: []uint32{7},
		})
	}
	first := ackOf(1, 1, 0)
	first.Attempts = []uint32{2}
	settled(acks(first), nil, "0/2 0")
	settled(
		&almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Nacks{Nacks: &almanacv1.SubscribeNacks{Nacks: []*almanacv1.Nack{
			{AckId: 2, Partition: 1, Positions: []*almanacv1.Position{{DueMs: 100, Sequence: 1}},
				Attempts: []uint32{2}},
		}}}}, nil, "1")
	settled(upTo(4), nil, "2/2 3/2 4/2 0") // there is no room for the ack of 3
	settled(upTo(5), fault.New(fault.Unavailable, "no majority"), "3/2 5/2 0")
	settled(upTo(5), nil, "3/2 5/2 0")
	settled(upTo(8), nil, "8/7 0") // from another stream

	both := ackOf(9, 1, 0)
	both.UpTo = both.Positions[0]
	s.send(acks(both))
	if e := s.results(1)[9].GetError(); e.GetDetail().GetReason() != "invalid_argument" {
		t.Errorf("an ack with positions and up_to got %v", e)
	}
}
