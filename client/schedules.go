package client

import (
	"context"
	"errors"
	"iter"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
)

// Schedules manages recurring schedules. A schedule publishes exactly one event to its topic for
// each run, whichever nodes fail. The event's ordering key is the schedule's name, and it has the
// headers [HeaderSchedule] and [HeaderRun].
type Schedules struct{ c *Client }

const (
	// HeaderSchedule is the header of a run that holds the name of its schedule.
	HeaderSchedule = "almanac-schedule"
	// HeaderRun is the header of a run that holds its scheduled time, in Unix milliseconds. The
	// event's due time is later if the run was published after an outage.
	HeaderRun = "almanac-run"
)

// ScheduleDefinition specifies when a schedule runs and what it publishes. Exactly one of Cron and
// Every must be set.
type ScheduleDefinition struct {
	Cron     string        // five fields, six with the second first, or a name such as @hourly
	TimeZone string        // IANA name of the time zone of Cron, such as Europe/Berlin; empty means UTC
	Every    time.Duration // run at the multiples of this interval since 1970; at least one second
	// CatchUpAll publishes the newest 1,000 of the runs that are more than 60 seconds overdue after
	// an outage. By default, such runs are skipped.
	CatchUpAll bool
	Headers    []Header
	Payload    []byte
	// NoOverlap skips a run while the previous one is unfinished. It excludes CatchUpAll.
	NoOverlap bool
}

// Schedule is a recurring schedule and its state.
type Schedule struct {
	Name string
	ScheduleDefinition
	Paused  bool
	Next    time.Time // when the next run is due; zero if the schedule is paused or has no further run
	Skipped uint64    // number of runs that were skipped after outages, or because of NoOverlap
}

// ScheduleChange is the result of putting, pausing or resuming a schedule.
type ScheduleChange struct {
	// Schedule is the schedule just after the call, without its headers and payload. It has only a
	// name if another client has already deleted it.
	Schedule
	Changed bool // false if the schedule was already in the requested state
	Created bool
}

// Put creates a schedule or replaces its definition. It changes nothing if the definition is the
// same, and never resumes a paused schedule, so a program can call it each time it starts.
func (s *Schedules) Put(ctx context.Context, topic, name string, d ScheduleDefinition) (ScheduleChange, error) {
	if d.Every%time.Millisecond != 0 {
		return ScheduleChange{}, &Error{
			Reason: ReasonInvalid, Message: "the interval of a schedule must be a whole number of milliseconds",
			Remedy: "use an interval of at least one second, such as 5*time.Minute",
		}
	}
	if e := s.c.checkLimitLevel(ctx, d.Headers); e != nil {
		return ScheduleChange{}, e
	}
	run := (&NewEvent{Headers: d.Headers}).proto()
	request := &almanacv1.SchedulesPutRequest{
		Topic: topic, Name: name, RequestId: &almanacv1.RequestId{},
		Definition: &almanacv1.ScheduleDefinition{
			Cron: d.Cron, TimeZone: d.TimeZone, EveryMs: d.Every.Milliseconds(), CatchUpAll: d.CatchUpAll,
			Headers: run.GetHeaders(), Payload: d.Payload, NoOverlap: d.NoOverlap,
		},
	}
	response := new(almanacv1.SchedulesPutResponse)
	err := s.change(ctx, request.RequestId, almanacv1.Schedules_Put_FullMethodName, request, response)
	if err != nil {
		return ScheduleChange{}, err
	}
	return ScheduleChange{scheduleOf(name, response.GetSchedule()), response.GetChanged(), response.GetCreated()}, nil
}

// Get returns a schedule. It fails with [ReasonNotFound] if there is none.
func (s *Schedules) Get(ctx context.Context, topic, name string) (Schedule, error) {
	request, response := &almanacv1.SchedulesGetRequest{Topic: topic, Name: name}, new(almanacv1.SchedulesGetResponse)
	err := s.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Schedules_Get_FullMethodName, request, response)
	if err != nil {
		return Schedule{}, err
	}
	return scheduleOf(name, response.GetSchedule()), nil
}

// List iterates over the schedules of a topic in the order of their names, and omits their headers
// and payloads. If the iteration fails, List yields the error and stops.
func (s *Schedules) List(ctx context.Context, topic string) iter.Seq2[Schedule, error] {
	return func(yield func(Schedule, error) bool) {
		for after := ""; ; {
			request, page := &almanacv1.SchedulesListRequest{Topic: topic, After: after},
				new(almanacv1.SchedulesListResponse)
			err := s.c.pool.Unary(ctx, retry.Unhedged, almanacv1.Schedules_List_FullMethodName, request, page)
			if err != nil {
				yield(Schedule{}, err)
				return
			}
			for _, m := range page.GetSchedules() {
				if !yield(scheduleOf(m.GetName(), m), nil) {
					return
				}
			}
			if after = page.GetNextAfter(); after == "" {
				return
			}
		}
	}
}

// SetPaused pauses or resumes a schedule. Once a pause has returned, no run is scheduled for a
// later time. Runs whose time passes during the pause are never published.
func (s *Schedules) SetPaused(ctx context.Context, topic, name string, paused bool) (ScheduleChange, error) {
	id, response := &almanacv1.RequestId{}, new(almanacv1.SchedulesSetPausedResponse)
	request := &almanacv1.SchedulesSetPausedRequest{Topic: topic, Name: name, Paused: paused, RequestId: id}
	err := s.change(ctx, id, almanacv1.Schedules_SetPaused_FullMethodName, request, response)
	if err != nil {
		return ScheduleChange{}, err
	}
	return ScheduleChange{Schedule: scheduleOf(name, response.GetSchedule()), Changed: response.GetChanged()}, nil
}

// Delete deletes a schedule and its pending run. Runs that are already due stay in the topic.
func (s *Schedules) Delete(ctx context.Context, topic, name string) error {
	request := &almanacv1.SchedulesDeleteRequest{Topic: topic, Name: name, RequestId: &almanacv1.RequestId{}}
	return s.change(ctx, request.RequestId, almanacv1.Schedules_Delete_FullMethodName, request,
		new(almanacv1.SchedulesDeleteResponse))
}

func (s *Schedules) change(
	ctx context.Context, id *almanacv1.RequestId, method string, request, response proto.Message,
) error {
	err := s.c.pool.Write(ctx, id, method, request, response)
	if e, ok := errors.AsType[*Error](err); ok && e.Reason == ReasonUnknownOutcome {
		e.Remedy = "check the schedule with `almanac schedule show`, or repeat the call, which is safe"
	}
	return err
}

func scheduleOf(name string, m *almanacv1.Schedule) Schedule {
	d := m.GetDefinition()
	s := Schedule{Name: name, Paused: m.GetPaused(), Skipped: m.GetSkipped(), ScheduleDefinition: ScheduleDefinition{
		Cron: d.GetCron(), TimeZone: d.GetTimeZone(), Every: time.Duration(d.GetEveryMs()) * time.Millisecond,
		CatchUpAll: d.GetCatchUpAll(), Payload: d.GetPayload(), NoOverlap: d.GetNoOverlap(),
	}}
	for _, h := range d.GetHeaders() {
		s.Headers = append(s.Headers, Header{Name: h.GetName(), Value: h.GetValue()})
	}
	if m.GetNextMs() != 0 {
		s.Next = time.UnixMilli(m.GetNextMs())
	}
	return s
}
