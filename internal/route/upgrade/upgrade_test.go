package upgrade

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
)

func TestDelayPassesOnlyInRealTime(t *testing.T) {
	const dueMS = 1_800_000_000_000
	for name, test := range map[string]struct {
		clusterMS, medianMS int64
		delay, uptime       time.Duration
		want                bool
	}{
		"passed":             {dueMS, dueMS, defaultDelay, time.Hour, true},
		"a jump":             {dueMS, dueMS - 1, defaultDelay, time.Hour, false},
		"a development node": {dueMS - 1, base.MaxTimestamp.Millis(), defaultDelay, time.Hour, false},
		"a new process":      {dueMS, dueMS, defaultDelay, time.Minute, false},
		"a short delay":      {dueMS, dueMS, minDelay, minDelay, true},
	} {
		s := State{DueMS: dueMS, asOf: base.TimestampAt(test.clusterMS), delay: test.delay}
		if got := s.due(test.medianMS, test.uptime); got != test.want {
			t.Errorf("%s: due is %v", name, got)
		}
	}
}
