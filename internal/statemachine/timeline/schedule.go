package timeline

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"
	"strconv"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/recur"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Schedule is the stored record of a recurring schedule (E12). Each run is an ordinary event, whose
// ordering key is the schedule's name. The next run is already pending, unless NoOverlap is set.
type Schedule struct {
	Name string
	Definition
	Paused bool
	// Version is the timestamp of the last change. Unlike a counter, a timestamp cannot repeat
	// after the schedule has been deleted and recreated.
	Version base.Timestamp
	// PlannedMS is the time up to which runs have been published or skipped.
	PlannedMS int64
	// Pending is the handle of the most recently published run, or zero if there is none. With
	// NoOverlap, it is set only if that run's scheduled time is PlannedMS.
	Pending base.Position
	// Postponed holds the handles of earlier runs that users have moved, and that
	// were still pending at the last Plan. It has at most maxMoved entries.
	Postponed []base.Position
	// SpentMS holds the scheduled times of future runs that users had cancelled or moved when
	// a change reset PlannedMS. A Plan does not publish them again. It has at most maxMoved
	// entries.
	SpentMS []int64
	Skipped uint64 // number of runs that were skipped after outages, or because of NoOverlap
	// LastRun is the handle of the last run that was published with NoOverlap. Unlike Pending, it
	// survives a pause and a new rule. It is zero without NoOverlap.
	LastRun base.Position
}

// Definition is the part of a schedule that the user specifies.
type Definition struct {
	Rule    recur.Rule
	CatchUp bool // after an outage, publish the newest overdue runs instead of skipping them
	Headers []Header
	Payload []byte
	// NoOverlap skips a run while the previous one is unfinished. It needs command.NoOverlapLevel.
	NoOverlap bool
}

const (
	// MaxScheduleBytes limits the total size of a schedule's name, rule, headers and payload.
	MaxScheduleBytes = 64 << 10
	// HeaderSchedule is the header that carries the schedule's name in each run.
	HeaderSchedule = "almanac-schedule"
	// HeaderRun is the header that carries a run's scheduled time, in Unix milliseconds.
	HeaderRun = "almanac-run"
)

// Check validates the options, the size and the headers of the schedule with the given name. It
// does not evaluate the rule.
func (d *Definition) Check(name string) *fault.Error {
	if d.CatchUp && d.NoOverlap {
		return fault.New(fault.Invalid, "a schedule cannot both catch up on all runs and skip overlapping runs").
			WithRemedy("set only one of these options; an ordered group processes all runs one at a time")
	}
	if n := d.size(name); n > MaxScheduleBytes {
		return fault.New(fault.TooLarge, "the schedule has %d bytes, which exceeds the limit of %d",
			n, MaxScheduleBytes).WithRemedy("store the payload in a key, and put only the key's name into the schedule")
	}
	if limit := MaxHeaders - 2; len(d.Headers) > limit {
		return fault.New(fault.TooLarge, "the schedule has %d headers, which exceeds the limit of %d",
			len(d.Headers), limit).WithRemedy("move some of the headers into the payload")
	}
	for _, h := range d.Headers {
		if h.Name == HeaderSchedule || h.Name == HeaderRun {
			return fault.New(fault.Invalid, "the header %q is reserved: each run gets it automatically", h.Name).
				WithRemedy("use another header name")
		}
	}
	return nil
}

func (d *Definition) size(name string) int {
	return len(name) + len(d.Rule.Cron) + len(d.Rule.Zone) + headerBytes(d.Headers) + len(d.Payload)
}

func (d *Definition) equal(to *Definition) bool {
	return d.Rule == to.Rule && d.CatchUp == to.CatchUp && d.NoOverlap == to.NoOverlap && d.sameEvent(to)
}

// sameEvent reports whether two definitions have the same headers and payload.
func (d *Definition) sameEvent(as *Definition) bool {
	sameHeader := func(a, b Header) bool { return a.Name == b.Name && bytes.Equal(a.Value, b.Value) }
	return bytes.Equal(d.Payload, as.Payload) && slices.EqualFunc(d.Headers, as.Headers, sameHeader)
}

// run returns the event for the run at runMS. The event has no message ID, because the ID of a
// cancelled event stays reserved, and would suppress the same run after a pause and a resume.
func (s *Schedule) run(runMS int64) NewEvent {
	name := []byte(s.Name)
	return NewEvent{OrderingKey: name, Payload: s.Payload, DueMS: runMS, Headers: append(slices.Clip(s.Headers),
		Header{HeaderSchedule, name}, Header{HeaderRun, strconv.AppendInt(nil, runMS, 10)})}
}

// seed returns the header that gives a run the same idempotency keys if a restored cluster
// publishes it again. The version tells clusters apart, as the revision of any other event does.
func (s *Schedule) seed(runMS int64) Header {
	return Header{HeaderSeed, fmt.Appendf(nil, "%d/%d/%s", uint64(s.Version), runMS, s.Name)}
}

// automaticHeaders returns the headers that a Plan has appended to those of a run's definition.
func automaticHeaders(headers []Header) []Header {
	n := 2 // HeaderSchedule and HeaderRun
	if len(headers) > 0 && headers[len(headers)-1].Name == HeaderSeed {
		n++
	}
	return headers[max(0, len(headers)-n):]
}

// RunWeight estimates the size of the event of one run, in bytes.
func (s *Schedule) RunWeight() int { return Weight(s.size(s.Name)+len(s.Name), len(s.Headers)+2) }

// handles returns the handles of all runs that may still be pending, oldest first.
func (s *Schedule) handles() []base.Position {
	if s.Pending == (base.Position{}) {
		return s.Postponed
	}
	return append(slices.Clip(s.Postponed), s.Pending)
}

// indexed reports whether the schedule has an entry in the plan index, which lists the schedules of
// a partition in the order in which they need their next Plan.
func (s *Schedule) indexed() bool { return !s.Paused && s.PlannedMS != recur.Never }

// The first byte of a key suffix in keys.FamilyTimer is one of these. They are stored on disk;
// never renumber them.
const (
	timerSchedule  = 1 // followed by the name
	timerPlanIndex = 2 // followed by Schedule.PlannedMS and the name
)

func (p *partition) scheduleKey(name string) []byte {
	p.buf = append(append(p.prefix(keys.FamilyTimer), timerSchedule), name...)
	return p.buf
}

func (p *partition) planIndexPrefix() []byte {
	p.buf = append(p.prefix(keys.FamilyTimer), timerPlanIndex)
	return p.buf
}

func (p *partition) planIndexKey(plannedMS int64, name string) []byte {
	p.buf = append(binary.BigEndian.AppendUint64(p.planIndexPrefix(), uint64(plannedMS)), name...)
	return p.buf
}

func (p *partition) readSchedule(r storage.Reader, name string) (s Schedule, ok bool, err error) {
	value, ok, err := r.Get(p.scheduleKey(name))
	if err != nil {
		return s, false, err
	}
	if !ok {
		return s, false, nil
	}
	s, err = decodeSchedule(p.id, name, value)
	return s, err == nil, err
}

// replaceSchedule replaces a schedule's record and its entry in the plan index. `old` is nil for a
// new schedule, and `s` is nil for a deletion.
func (e *editor) replaceSchedule(old, s *Schedule) error {
	if old != nil && old.indexed() {
		if err := e.v.Delete(e.p.planIndexKey(old.PlannedMS, old.Name)); err != nil {
			return err
		}
	}
	if s == nil {
		return e.v.Delete(e.p.scheduleKey(old.Name))
	}
	if s.indexed() {
		if err := e.v.Set(e.p.planIndexKey(s.PlannedMS, s.Name), []byte{planIndexFormat}); err != nil {
			return err
		}
	}
	e.value = AppendSchedule(append(e.value[:0], scheduleFormat), s)
	return e.v.Set(e.p.scheduleKey(s.Name), e.value)
}
