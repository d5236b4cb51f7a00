package store

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

func TestHeartbeatDoesNotHideAPauseFromTheLeaders(t *testing.T) {
	now := clock.NewManual(1)
	s := &Store{opts: Options{Clock: now}, begun: now.Mono()}
	var want clock.Mono
	for _, gap := range []time.Duration{0, time.Second, contactTimeout, time.Millisecond, time.Second} {
		now.Advance(gap)
		if gap == contactTimeout {
			want = now.Mono()
		}
		s.noteContact(Cluster{})
		if got := s.lastOutage(now.Mono()); got != want || !s.InContact() {
			t.Errorf("after %v, the last outage is %v instead of %v; in contact: %v", gap, got, want, s.InContact())
		}
	}
}

// An outage excuses members for seconds, during which no job is said to lack a worker.
func TestWaitForTheFirstHeartbeatIsAnOutageOnlyIfItIsLong(t *testing.T) {
	for wait, outage := range map[time.Duration]bool{contactTimeout - 1: false, contactTimeout: true} {
		now := clock.NewManual(1)
		s := &Store{opts: Options{Clock: now}, begun: now.Mono()}
		now.Advance(wait)
		during := s.lastOutage(now.Mono())
		s.noteContact(Cluster{})
		after := s.lastOutage(now.Mono())
		if (during != 0) != outage || after != during {
			t.Errorf("a wait of %v gives an outage at %v, and at %v after the heartbeat", wait, during, after)
		}
	}
}
