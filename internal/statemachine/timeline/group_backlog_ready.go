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
		err = cmp.Or(s.longList(RetryTurn{}), s.longList(RetryTurn{NotBeforeMS: 1}))
	} else if g.Retrying > 0 {
		err = s.shortList()
	}
	if err == nil {
		err = s.afterCursor(clockMS)
	}
	return s.ms, err
}

// add counts a job, unless it is behind an earlier retry of its key. It reports whether it did.
func (s *readySearch) add(job RetryTurn, key uint64) (added bool, err error) {
	if blocked, err := s.blocks(key, job.Position); blocked || err != nil {
		return false, err
	}
	s.ms = earliest(s.ms, max(job.NotBeforeMS, job.Position.DueMS))
	return true, nil
}

func (s *readySearch) shortList() (err error) {
	failed := ScanRetries(s.r, s.p.id, s.g.Group, func(e Retry) bool {
		_, err = s.add(RetryTurn{e.NotBeforeMS, e.Position}, e.KeyHash)
		return err == nil
	})
	return cmp.Or(err, failed)
}

func (s *readySearch) longList(after RetryTurn) (err error) {
	left := maxBlockedJobs
	failed := ScanRetriesByTime(s.r, s.p.id, s.g.Group, after, func(job RetryTurn, key uint64) bool {
		var added bool
		added, err = s.add(job, key)
		left--
		return !added && err == nil && left > 0
	})
	return cmp.Or(err, failed)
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
