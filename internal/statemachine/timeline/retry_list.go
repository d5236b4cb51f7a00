package timeline

import (
	"cmp"
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Retry is an entry in a group's retry list. The entry keeps track of an event that has not been
// acked, so that the group's cursor can move past the event.
type Retry struct {
	Position    base.Position
	Deliveries  uint32 // number of deliveries recorded in the log; equals the last attempt number
	Untaken     uint32 // number of deliveries that count against no limit, such as prefetched and snoozed ones
	Failures    uint32 // nacks and missed deadlines
	NotBeforeMS int64  // earliest time of redelivery, by the timestamp oracle's clock
	KeyHash     uint64 // hash of the event's ordering key; 0 if it has none
	Error       string // error message of the last failure
	Event       string // the encoded event, if retention has deleted it from the timeline
	Replayed    bool   // the group had finished the event, and a redrive or replay queued it again
	Round       uint16 // distinguishes that from earlier redrives and replays; 0 below feature level 5
	RetryDetails
}

// RetryDetails holds the fields of a Retry that are written from WaitingLevel on.
type RetryDetails struct {
	FailedMS int64  // when the last failure was recorded; 0 if there was none, or the time is unknown
	Overdue  uint32 // how many of the failures were missed deadlines
	Snoozed  bool   // NotBeforeMS is the end of a snooze, and not of a backoff
	Kept     bool   // Event has a copy, which counts for the quota, and which a reset keeps
	IDHash   uint64 // hash of the event's message ID; 0 if it has none
}

// RetriedEvent returns an event that is in a group's retry list; ok is false if there is none.
func RetriedEvent(
	r storage.Reader, id base.PartitionID, g base.GroupID, pos base.Position,
) (e Event, ok bool, err error) {
	e, ok, err = ReadEvent(r, id, pos)
	if err != nil {
		return Event{}, false, err
	}
	if ok {
		return e, true, nil
	}
	entry, ok, err := ReadRetry(r, id, g, pos)
	if err != nil {
		return Event{}, false, err
	}
	if !ok || entry.Event == "" {
		return Event{}, false, nil
	}
	e, err = decodeEvent(pos, []byte(entry.Event))
	return e, err == nil, err
}

// isSnoozed reports whether the entry waits for the end of a snooze. One from before WaitingLevel
// does not say what happened last. In doubt it counts as snoozed, so that retrying the jobs in
// backoff does not wake it.
func (e *Retry) isSnoozed() bool { return e.Snoozed || (e.FailedMS == 0 && e.Untaken > 0) }

// keptBytes returns what the entry adds to Group.KeptBytes.
func (e *Retry) keptBytes() uint64 {
	if !e.Kept {
		return 0
	}
	return uint64(len(e.Event))
}

func (p *partition) readRetry(r storage.Reader, g base.GroupID, pos base.Position) (Retry, bool, error) {
	value, ok, err := r.Get(p.retryKey(g, pos))
	if err != nil {
		return Retry{}, false, err
	}
	if !ok {
		return Retry{}, false, nil
	}
	e, err := decodeRetry(p.id, pos, value)
	return e, err == nil, err
}

// ReadRetry returns the entry of an event in a group's retry list; ok is false if it has none.
func ReadRetry(r storage.Reader, p base.PartitionID, g base.GroupID, pos base.Position) (e Retry, ok bool, err error) {
	return newPartition(p).readRetry(r, g, pos)
}

// ScanRetries passes each entry of a group's retry list to fn, in order of position, until fn
// returns false.
func ScanRetries(r storage.Reader, p base.PartitionID, g base.GroupID, fn func(Retry) bool) error {
	return ScanRetriesAfter(r, p, g, base.Position{}, fn)
}

// ScanRetriesAfter is like ScanRetries, but starts after the given position.
func ScanRetriesAfter(
	r storage.Reader, p base.PartitionID, g base.GroupID, after base.Position, fn func(Retry) bool,
) (err error) {
	w, err := newPositions(r, p, newPartition(p).groupPrefix(keys.FamilyRetry, g), after, endOf(math.MaxInt64))
	if err != nil {
		return err
	}
	defer closeInto(&err, w)
	for ; w.ok; w.next() {
		value, err := w.value()
		if err != nil {
			return err
		}
		e, err := decodeRetry(p, w.at, value)
		if err != nil {
			return err
		}
		if !fn(e) {
			return nil
		}
	}
	return nil
}

// hasRoom reports whether the group's retry list can take another entry.
func (s *settler) hasRoom() bool {
	return s.g.Retrying < s.g.Policy.RetryLimit || (s.rules.longLists && !s.g.Policy.LimitsRetries())
}

// putRetry writes an entry of the retry list. `listed` is true if the event already has one.
func (s *settler) putRetry(e *Retry, listed bool) (err error) {
	if !listed {
		s.g.Retrying++
	} else if err := s.unindex(e.Position); err != nil {
		return err
	}
	if err := s.v.Set(s.p.retryKey(s.g.Group, e.Position), appendRetry(nil, e)); err != nil {
		return err
	}
	s.g.KeptBytes += e.keptBytes()
	if err := s.eachAlias(e, func(key []byte) error { return s.v.Set(key, make([]byte, 8)) }); err != nil {
		return err
	}
	if s.g.Indexed {
		return s.index(e)
	}
	s.g.Indexed = s.rules.longLists && int(s.g.Retrying) >= s.g.Policy.LongList()
	if !s.g.Indexed {
		return nil
	}
	scanErr := ScanRetries(s.v, s.p.id, s.g.Group, func(e Retry) bool {
		err = s.index(&e)
		return err == nil
	})
	return cmp.Or(err, scanErr)
}

// removeRetry removes an event from the retry list.
func (s *settler) removeRetry(pos base.Position) error {
	if s.g.Retrying == 0 {
		return fault.New(fault.Corrupt,
			"the retry list of group %d in partition %v has more entries than the group's record counts",
			s.g.Group, s.p.id)
	}
	if err := s.unindex(pos); err != nil {
		return err
	}
	s.g.Retrying--
	s.g.Indexed = s.g.Indexed && s.g.Retrying > 0
	return s.v.Delete(s.p.retryKey(s.g.Group, pos))
}
