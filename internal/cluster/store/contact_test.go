package store

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

func TestHeartbeatDoesNotHideAPauseFromTheLeaders(t *testing.T) {
	now := clock.NewManual(1)
	s := &Store{opts: Options{Clock: now}}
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
