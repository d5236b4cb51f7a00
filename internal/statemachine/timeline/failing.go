package timeline

import (
	"cmp"

	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// maxFailureProbes limits the entries of a retry list that a survey reads in search of failures.
const maxFailureProbes = 256

// unfailed returns the length of a group's retry list, less the jobs that wait after a failure.
// Of a long list, it checks only the jobs that run next, because a backoff is usually shorter than
// a snooze.
func (p *partition) unfailed(r storage.Reader, g *Group) (uint64, error) {
	count := uint64(g.Retrying)
	if count == 0 {
		return 0, nil
	}
	probes := 0
	probe := func(e Retry) bool {
		probes++
		if e.Failures > 0 && !e.Snoozed {
			count--
		}
		return probes < maxFailureProbes
	}
	if !g.Indexed {
		err := ScanRetries(r, p.id, g.Group, probe)
		return count, err
	}
	var readErr error
	// The scan skips the retry time 0, which belongs to jobs that have not been tried.
	err := ScanRetriesByTime(r, p.id, g.Group, RetryTurn{NotBeforeMS: 1}, func(t RetryTurn, _ uint64) bool {
		var e Retry
		e, _, readErr = p.readRetry(r, g.Group, t.Position)
		return readErr == nil && probe(e)
	})
	return count, cmp.Or(err, readErr)
}
