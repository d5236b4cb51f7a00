package holds

import (
	"context"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/updates"
	"github.com/almanacdb/almanac/client/internal/wire"
)

const ackDeadline = 30 * time.Second

type stream struct{ lagging bool }

func (s stream) Lagging() bool { return s.lagging }
func (stream) Err() error      { return nil }

// start returns a running lease, and a keeper whose updates succeed for the given time.
func start(healthyFor time.Duration) (*Keeper, *Lease) {
	began := time.Now()
	k := &Keeper{
		Mu: new(sync.Mutex), Stream: stream{}, Active: func(time.Time) {},
		AckDeadline: func() time.Duration { return ackDeadline },
		Update: func(_ uint32, u *updates.Update) {
			if time.Since(began) <= healthyFor {
				u.Confirm(almanacv1.AckOutcome_ACK_OUTCOME_EXTENDED)
			}
		},
	}
	l := &Lease{Receipt: wire.Receipt{Attempt: 1, DeliveryID: "id"}, Allowed: ackDeadline}
	l.Start(began)
	return k, l
}

func TestHoldLastsUntilJustBeforeTheLastConfirmedDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		k, l := start(time.Hour)
		job, lose := context.WithCancel(t.Context())
		k.Mu.Lock()
		k.Hold(l, &Holder{Lost: lose}, began)
		k.Mu.Unlock()
		<-job.Done()
		if took := time.Since(began); took != time.Hour+ackDeadline-time.Second {
			t.Errorf("the holder was signalled after %v", took)
		}
	})
}

func TestOnlyTheLatestExtensionOfAnEventIsSent(t *testing.T) {
	k, l := start(0)
	var queued []*updates.Update
	k.Update = func(_ uint32, u *updates.Update) { queued = append(queued, u) }
	for _, by := range []time.Duration{time.Hour, time.Second, time.Hour} {
		k.Extend(l, time.Now(), by)
	}
	var sent []int64
	for _, u := range queued {
		if u.Wanted() {
			sent = append(sent, u.Message.DurationMs)
		}
	}
	if !slices.Equal(sent, []int64{time.Hour.Milliseconds()}) {
		t.Errorf("the member extends the deadline by %v ms", sent)
	}
}

func TestConfirmedStartKeepsALongerDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k, l := start(time.Hour)
		k.AckDeadline = func() time.Duration { return 3 * time.Second }
		k.Stream = stream{lagging: true}
		k.Mu.Lock()
		defer k.Mu.Unlock()
		k.ConfirmStart(t.Context(), l, false, time.Second)
		if l.extensions == 0 || l.Allowed != ackDeadline {
			t.Errorf("the member has asked %d times for a deadline of %v", l.extensions, l.Allowed)
		}
	})
}
