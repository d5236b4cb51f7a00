package oracle

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// Probation is how long a forward jump of the median must last before the skipped time counts as
// real (T6). Time synchronization usually corrects a wrong clock sooner.
const Probation = 10 * time.Minute

// recentSkips is the time that the oracle has recently skipped by following the median forward. The
// oracle cannot tell a wrong clock from a resumed machine or an outage. Events fall due at once,
// but deletions can wait until the new time has lasted.
type recentSkips struct {
	totalMS int64
	until   clock.Mono
}

func (s *recentSkips) add(ms int64, now clock.Mono) {
	if ms > base.MaxLeadMS {
		*s = recentSkips{totalMS: s.at(now) + ms, until: now.Add(Probation)}
	}
}

// at returns the milliseconds that are still in doubt.
func (s *recentSkips) at(now clock.Mono) int64 {
	if now >= s.until {
		return 0
	}
	return s.totalMS
}
