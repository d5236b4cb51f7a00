package timeline

import (
	"bytes"
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// UnfinishedQuery requests a page of the events that a group has neither acked nor dead-lettered.
// The page always covers the retry list. The query requires WaitingLevel.
type UnfinishedQuery struct {
	Group base.GroupID
	After base.Position
	NowMS int64 // the timestamp oracle's time, because the clock of an idle range stands still
	// Untried selects the events outside the retry list: Pending ones, Due ones, both or none.
	Untried States
}

// Unfinished is an event together with its attempts in one group. See Retry for the fields.
type Unfinished struct {
	Event                 Event
	Deliveries, Failures  uint32
	NotBeforeMS, FailedMS int64
	Snoozed               bool
	Obsolete              bool // the event was replaced, and will not start another attempt
	Error                 string
}

// UnfinishedPage is the response to an UnfinishedQuery. It can be empty although more follows.
type UnfinishedPage struct {
	Events []Unfinished
	NowMS  int64         // the later of the query's time and the range's clock
	Next   base.Position // the After of the next page; zero if this is the last page
}

// ReadUnfinished merges a group's retry list with the events after its cursor, by position. An
// event keeps its position when it falls due or fails, so a sequence of pages has it exactly once.
func ReadUnfinished(
	r storage.Reader, id base.PartitionID, clockMS int64, q *UnfinishedQuery,
) (page UnfinishedPage, err error) {
	page.NowMS = max(clockMS, q.NowMS)
	p := newPartition(id)
	g, ok, err := p.readGroup(r, q.Group)
	if err != nil {
		return page, err
	}
	if !ok || g.Deleted() {
		return page, nil
	}
	retries, err := newPositions(r, id, p.groupPrefix(keys.FamilyRetry, q.Group), q.After, endOf(math.MaxInt64))
	if err != nil {
		return page, err
	}
	defer closeInto(&err, retries)
	after, upTo := (&Filter{States: q.Untried}).bounds(page.NowMS)
	after = higher(after, higher(g.Cursor, q.After))
	events, err := p.events(r, after, upTo)
	if err != nil {
		return page, err
	}
	defer closeInto(&err, events)
	marks, err := p.acked(r, q.Group, after, upTo)
	if err != nil {
		return page, err
	}
	defer closeInto(&err, marks)

	size := 0
	for examined := 0; retries.ok || events.ok; examined++ {
		if examined == MaxPageEvents || size >= MaxPageBytes {
			return page, nil
		}
		var u Unfinished
		if retries.ok && (!events.ok || retries.at.Compare(events.at) <= 0) {
			page.Next = retries.at
			u, ok, err = unfinishedRetry(r, q.Group, retries)
			if err != nil {
				return page, err
			}
			retries.next()
		} else {
			page.Next = events.at
			u, ok, err = unfinishedEvent(events, marks)
			if err != nil {
				return page, err
			}
		}
		if events.at == page.Next {
			events.next()
		}
		size += u.Event.Weight() + len(u.Error)
		if !ok || u.Event.Flags.Withdrawn() {
			continue
		}
		u.Obsolete, err = Obsolete(r, id, &g, &u.Event)
		if err != nil {
			return page, err
		}
		page.Events = append(page.Events, u)
	}
	page.Next = base.Position{}
	return page, nil
}

// unfinishedRetry reads the current entry of a retry list. ok is false if its event is gone.
func unfinishedRetry(r storage.Reader, g base.GroupID, retries *positions) (u Unfinished, ok bool, err error) {
	value, err := retries.value()
	if err != nil {
		return u, false, err
	}
	e, err := decodeRetry(retries.partition, retries.at, value)
	if err != nil {
		return u, false, err
	}
	u = Unfinished{
		Deliveries: e.Deliveries, Failures: e.Failures, NotBeforeMS: e.NotBeforeMS, FailedMS: e.FailedMS,
		Snoozed: e.isSnoozed(), Error: e.Error,
	}
	u.Event, ok, err = RetriedEvent(r, retries.partition, g, retries.at)
	return u, ok, err
}

// unfinishedEvent reads the current event. ok is false if the group has settled it out of order.
func unfinishedEvent(events, marks *positions) (u Unfinished, ok bool, err error) {
	marks.seek(events.at)
	if marks.ok && marks.at == events.at {
		return u, false, nil
	}
	value, err := events.value()
	if err != nil {
		return u, false, err
	}
	u.Event, err = decodeEvent(events.at, bytes.Clone(value))
	return u, true, err
}
