package timeline

import (
	"cmp"

	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// maxBlockedJobs bounds how many jobs each search for a ready one passes over.
const maxBlockedJobs = 1000

// readySearch computes Backlog.ReadyMS for one group in one partition.
type readySearch struct {
	keyHeads
	ms int64
}

func (p *partition) readySince(r storage.Reader, g *Group, clockMS int64) (ms int64, err error) {
	s := readySearch{keyHeads: keyHeads{r: r, p: p, g: g}}
	if g.Indexed {
		// Entries without a retry time sort first, and may all be blocked.
		if err := s.longList(RetryTurn{}); err != nil {
			return 0, err
		}
		if err := s.longList(RetryTurn{NotBeforeMS: 1}); err != nil {
			return 0, err
		}
	} else if g.Retrying > 0 {
		if err := s.shortList(); err != nil {
			return 0, err
		}
	}
	if err := s.afterCursor(clockMS); err != nil {
		return 0, err
	}
	return s.ms, nil
}

// add counts a job, unless it is behind an earlier retry of its key. It reports whether it did.
func (s *readySearch) add(job RetryTurn, key uint64) (added bool, err error) {
	blocked, err := s.blocks(key, job.Position)
	if err != nil {
		return false, err
	}
	if blocked {
		return false, nil
	}
	s.ms = earliest(s.ms, max(job.NotBeforeMS, job.Position.DueMS))
	return true, nil
}

func (s *readySearch) shortList() (err error) {
	scanErr := ScanRetries(s.r, s.p.id, s.g.Group, func(e Retry) bool {
		_, err = s.add(RetryTurn{e.NotBeforeMS, e.Position}, e.KeyHash)
		return err == nil
	})
	return cmp.Or(err, scanErr)
}

func (s *readySearch) longList(after RetryTurn) (err error) {
	left := maxBlockedJobs
	scanErr := ScanRetriesByTime(s.r, s.p.id, s.g.Group, after, func(job RetryTurn, key uint64) bool {
		var added bool
		added, err = s.add(job, key)
		if err != nil {
			return false
		}
		left--
		return !added && left > 0
	})
	return cmp.Or(err, scanErr)
}

func (s *readySearch) afterCursor(clockMS int64) error {
	// A dispatcher moves blocked jobs to the retry list only once they fill the window.
	limit := maxBlockedJobs + int(s.g.Acked) + int(s.g.Policy.Window)
	return s.scanUnsettled(endOf(clockMS), limit, func(e *Event, blocked bool) bool {
		if !blocked {
			s.ms = earliest(s.ms, e.Position.DueMS)
		}
		return blocked
	})
}
