package store

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

// C4: a node that was paused cannot know whether its lease has expired, because its clock may have
// stopped too.
func TestAPausedNodeHoldsNoLease(t *testing.T) {
	var leaps clock.Leaps
	l := nodeLease{steady: leaps.Steady}
	l.last.Store(&Lease{Sent: 10, Until: clock.Mono(time.Hour)})
	if sent, _ := l.of(7)(); sent != 10 {
		t.Fatal("no lease before the pause")
	}
	leaps.Compare(time.Second, 11)
	if sent, until := l.of(7)(); sent != 0 || until != 0 {
		t.Errorf("the lease of %v until %v counts after the pause", sent, until)
	}
	l.last.Store(&Lease{Sent: 12, Until: clock.Mono(time.Hour)})
	if sent, _ := l.of(7)(); sent != 12 {
		t.Error("a new lease does not count")
	}
}
