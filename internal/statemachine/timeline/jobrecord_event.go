package timeline

import (
	"strings"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// An event's retention counts from its due time, and a record's from the end of its job. The record
// of a long job therefore keeps a copy of the event, which has the job's name and arguments.

// longJobMS is the time from which a job is long. A shorter one outlives its event by less.
const longJobMS = 3600 * 1000

// eventEntry names the entry with the copy. It is too long to be the name of a step.
var eventEntry = strings.Repeat("#", MaxNameBytes+1)

// eventToKeep returns the event of a long job that is about to end, and otherwise nil. It skips
// jobs without steps, or draining a backlog would write each event again. r may be nil.
func (s *settler) eventToKeep(r *jobRecord) (*Event, error) {
	if !s.rules.keepEvents || r == nil {
		return nil, nil
	}
	if r.entries == 0 || s.clockMS-r.position.DueMS < longJobMS {
		return nil, nil
	}
	return s.p.findEvent(s.v, s.clockMS, &Ref{Position: r.position})
}

// keepEvent adds the copy to the record of a job that has ended, if it fits. e may be nil.
func (s *settler) keepEvent(r *jobRecord, e *Event) error {
	if e == nil {
		return nil
	}
	earlier, err := s.records().entry(r, eventEntry)
	if err != nil {
		return err
	}
	if earlier != nil {
		return nil
	}
	entry := &Entry{Name: eventEntry, State: EntryValue, AtMS: s.clockMS, Value: appendEvent(nil, e)}
	_, err = s.records().add(r, entry)
	return err
}

// keptEvent returns the copy in a group's record, or nil.
func (p *partition) keptEvent(r storage.Reader, g base.GroupID, record *jobRecord) (*Event, error) {
	entry, err := p.readEntry(r, g, record.position, eventEntry)
	if err != nil {
		return nil, err
	}
	if entry == nil {
		return nil, nil
	}
	e, err := decodeEvent(record.position, entry.Value)
	if record.outcome == StatusCancelled {
		e.Flags |= FlagCancelled
	}
	return &e, err
}

// anyKeptEvent returns a copy of the event at pos from the record of any group, or nil.
func (p *partition) anyKeptEvent(r storage.Reader, groups []Group, pos base.Position) (*Event, error) {
	for i := range groups {
		record, err := p.readRecord(r, groups[i].Group, pos)
		if err != nil {
			return nil, err
		}
		if record == nil {
			continue
		}
		e, err := p.keptEvent(r, groups[i].Group, record)
		if err != nil || e != nil {
			return e, err
		}
	}
	return nil, nil
}
