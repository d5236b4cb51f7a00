package acks

import (
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/updates"
	"github.com/almanacdb/almanac/client/internal/wire"
)

func TestSenderRetriesAnAckUntilItIsConfirmed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex
		var ackID uint64
		var late []*updates.Update
		var acked []wire.EventID
		s := NewSender(Env{
			Mu: &mu, Wake: func() {}, Pause: func(int) time.Duration { return time.Second },
			NextAckID: func() uint64 {
				ackID++
				return ackID
			},
			Update: func(_ uint32, u *updates.Update) { late = append(late, u) },
			Acked:  func(ids []wire.EventID) { acked = append(acked, ids...) },
		})
		wantSent := func(when string, want int) {
			t.Helper()
			if got := len(s.Outgoing()); got != want {
				t.Fatalf("%s, the stream gets %d messages, want %d", when, got, want)
			}
		}
		mu.Lock()
		defer mu.Unlock()
		id := wire.EventID{Sequence: 7}
		s.Add(&Answer{EventID: id, Receipt: wire.Receipt{Attempt: 1, DeliveryID: "d"}})
		confirmed := s.Confirmation(id)
		wantSent("at first", 1)
		wantSent("while the ack is in flight", 0)

		s.Settle(&almanacv1.AckResult{AckId: ackID, Error: &almanacv1.Error{Code: int32(codes.Unavailable)}})
		wantSent("just after a failure", 0)
		mu.Unlock()
		<-time.After(2 * time.Second)
		mu.Lock()
		wantSent("after the backoff", 1)
		s.Restart()
		wantSent("after a restart", 1)

		s.RepeatLate(time.Second)
		s.RepeatLate(time.Second)
		late[0].Confirm(almanacv1.AckOutcome_ACK_OUTCOME_DONE)
		<-confirmed
		s.Restart()
		wantSent("after another node has confirmed the ack", 0)
		if len(late) != 1 || !slices.Equal(acked, []wire.EventID{id}) {
			t.Errorf("%d updates have acked %v", len(late), acked)
		}
	})
}

func TestOnlyAnAckAbsorbsALaterDelivery(t *testing.T) {
	for nack, attempt := range map[*Nack]uint32{nil: 2, {}: 1} {
		s := NewSender(Env{Wake: func() {}})
		s.Add(&Answer{Receipt: wire.Receipt{Attempt: 1}, Nack: nack})
		absorbed := s.Absorb(wire.EventID{}, wire.Receipt{Attempt: 2})
		if got := s.Unconfirmed()[0].Attempt; absorbed != (nack == nil) || got != attempt {
			t.Errorf("with the nack %v, Absorb returns %v, and the answer is for attempt %d", nack, absorbed, got)
		}
	}
}
