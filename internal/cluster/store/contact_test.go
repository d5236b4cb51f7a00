package store

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

func TestHeartbeatDoesNotHideAPauseFromTheLeaders(t *testing.T) {
	now := clock.NewManual(1)
	s := &Store{opts: Options{Clock: now}}
	for _, step := range []struct {
		gap    time.Duration
		steady bool
	}{{0, true}, {time.Second, true}, {contactTimeout, false}, {time.Millisecond, false}, {time.Second, true}} {
		now.Advance(step.gap)
		s.noteContact(Cluster{})
		if s.inSteadyContact() != step.steady || !s.InContact() {
			t.Errorf("after %v, steady is %v, and in contact is %v", step.gap, s.inSteadyContact(), s.InContact())
		}
	}
}
