package timeline

import (
	"cmp"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// maxBlockedJobs bounds how many jobs each search for a ready one passes over.
const maxBlockedJobs = 1000

// readySearch computes Backlog.ReadyMS for one group in one partition.
type readySearch struct {
	r  storage.Reader
	p  *partition
	g  *Group
	ms int64
	// firstOfKey has the position of the first retry entry of each ordering key that was looked up.
	// For a list without indexes, it is complete.
	firstOfKey map[uint64]base.Position
}

func (p *partition) readySince(r storage.Reader, g *Group, clockMS int64) (ms int64, err error) {
	s := readySearch{r: r, p: p, g: g, firstOfKey: map[uint64]base.Position{}}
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
	if key != 0 && s.g.Policy.Mode == Ordered {
		if _, known := s.firstOfKey[key]; !known && s.g.Indexed {
			err = ScanRetriesOfKey(s.r, s.p.id, s.g.Group, key, base.Position{}, func(first RetryTurn) bool {
				s.firstOfKey[key] = first.Position
				return false
			})
		}
		if first, ok := s.firstOfKey[key]; ok && first.Compare(job.Position) < 0 {
			return false, err
		}
	}
	s.ms = earliest(s.ms, max(job.NotBeforeMS, job.Position.DueMS))
	return true, err
}

func (s *readySearch) shortList() (err error) {
	failed := ScanRetries(s.r, s.p.id, s.g.Group, func(e Retry) bool {
		s.firstOfKey[e.KeyHash] = cmp.Or(s.firstOfKey[e.KeyHash], e.Position)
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

func (s *readySearch) afterCursor(clockMS int64) (err error) {
	w, err := s.p.events(s.r, s.g.Cursor, endOf(clockMS))
	if err != nil {
		return err
	}
	defer closeInto(&err, w)
	for left := maxBlockedJobs + int(s.g.Acked); w.ok && left > 0; left-- {
		if added, err := s.addUnsettled(w); added || err != nil {
			return err
		}
		w.next()
	}
	return nil
}

// addUnsettled is like add for the iterator's event, if the group has yet to settle it.
func (s *readySearch) addUnsettled(w *positions) (bool, error) {
	if passed, err := Passed(s.r, s.p.id, s.g, w.at); passed || err != nil {
		return false, err
	}
	value, err := w.value()
	if err != nil {
		return false, err
	}
	e, err := decodeEvent(w.at, value)
	if err != nil || e.Flags.Withdrawn() {
		return false, err
	}
	return s.add(RetryTurn{Position: w.at}, KeyHash(e.OrderingKey))
}

// earliest returns the earlier of two times, of which 0 means none.
func earliest(a, b int64) int64 {
	if a == 0 || b == 0 {
		return cmp.Or(a, b)
	}
	return min(a, b)
}
