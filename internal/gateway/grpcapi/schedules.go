package grpcapi

import (
	"cmp"
	"context"
	"slices"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/recur"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// schedulesServer is the Schedules service.
type schedulesServer struct {
	almanacv1.UnsafeSchedulesServer
	*errorEncoder
	schedules Schedules
	topics    *topicWalker
	limits    *Limits
	now       func() time.Time
}

// maxSchedulesPerPage is the default and the maximum size of a page of Schedules.List.
const maxSchedulesPerPage = 1000

// scheduleRequest is a request for one schedule.
type scheduleRequest interface {
	topicRequest
	namedRequest
}

// changeRequest is a request that changes one schedule.
type changeRequest interface {
	scheduleRequest
	GetRequestId() *almanacv1.RequestId
}

func checkScheduleNames(r scheduleRequest) error {
	return cmp.Or(catalogue.CheckName("topic", r.GetTopic()), catalogue.CheckName("schedule", r.GetName()))
}

// Put implements almanacv1.SchedulesServer.
func (s *schedulesServer) Put(
	ctx context.Context, r *almanacv1.SchedulesPutRequest,
) (*almanacv1.SchedulesPutResponse, error) {
	d, err := s.definitionOf(r)
	if err != nil {
		return nil, s.status(err)
	}
	result, now, err := s.change(ctx, r, timeline.ChangeSchedule{Op: timeline.PutSchedule, Definition: d})
	return &almanacv1.SchedulesPutResponse{
		Schedule: now, Changed: result != timeline.ResultUnchanged, Created: result == timeline.ResultCreated,
	}, s.status(err)
}

// definitionOf validates and converts the definition in a request.
func (s *schedulesServer) definitionOf(r *almanacv1.SchedulesPutRequest) (d timeline.Definition, err error) {
	m := r.GetDefinition()
	d = timeline.Definition{
		Rule:    recur.Rule{Cron: m.GetCron(), Zone: m.GetTimeZone(), EveryMS: m.GetEveryMs()}.Normalize(),
		CatchUp: m.GetCatchUpAll(), NoOverlap: m.GetNoOverlap(), Payload: m.GetPayload(),
	}
	for _, h := range m.GetHeaders() {
		d.Headers = append(d.Headers, timeline.Header{Name: h.GetName(), Value: h.GetValue()})
	}
	run := &almanacv1.NewEvent{Headers: m.GetHeaders(), Payload: m.GetPayload()}
	_, headerErr := timeline.CheckJobHeaders(d.Headers)
	if f := cmp.Or(d.Check(r.GetName()), s.limits.checkEvent(run, 0), headerErr); f != nil {
		return d, f
	}
	// A program may take its headers from a map, and their order must not make a repeated put a
	// change.
	slices.SortStableFunc(d.Headers, func(a, b timeline.Header) int { return cmp.Compare(a.Name, b.Name) })
	_, err = recur.CompileRunning(d.Rule, s.now().UnixMilli())
	return d, err
}

// change applies c to the schedule that r names. Unless c is a deletion, it also returns the
// schedule as it is afterwards.
func (s *schedulesServer) change(
	ctx context.Context, r changeRequest, c timeline.ChangeSchedule,
) (timeline.ChangeResult, *almanacv1.Schedule, error) {
	by, err := attemptOf(r.GetRequestId())
	if err = cmp.Or(checkScheduleNames(r), err); err != nil {
		return 0, nil, err
	}
	c.Name = r.GetName()
	result, err := s.schedules.Change(ctx, by.Request, r.GetTopic(), c)
	if err != nil || c.Op == timeline.DeleteSchedule {
		return result, nil, err
	}
	found, err := s.schedules.Get(ctx, r.GetTopic(), c.Name)
	switch {
	case fault.KindOf(err) == fault.NotFound:
		return result, nil, nil
	case err != nil:
		return result, nil, fault.Partial(err, "the schedule was changed, but could not be read afterwards",
			"repeat the request")
	}
	// Changing a schedule does not require the permission to read its payload.
	found.Headers, found.Payload = nil, nil
	return result, scheduleMessage(&found, new(recur.Cache)), nil
}

// Get implements almanacv1.SchedulesServer.
func (s *schedulesServer) Get(
	ctx context.Context, r *almanacv1.SchedulesGetRequest,
) (*almanacv1.SchedulesGetResponse, error) {
	if err := checkScheduleNames(r); err != nil {
		return nil, s.status(err)
	}
	found, err := s.schedules.Get(ctx, r.Topic, r.Name)
	if err != nil {
		return nil, s.status(err)
	}
	return &almanacv1.SchedulesGetResponse{Schedule: s.withUpcomingRuns(&found, new(recur.Cache))}, nil
}

// List implements almanacv1.SchedulesServer.
func (s *schedulesServer) List(
	ctx context.Context, r *almanacv1.SchedulesListRequest,
) (*almanacv1.SchedulesListResponse, error) {
	err := catalogue.CheckName("topic", r.Topic)
	if err == nil && len(r.After) > catalogue.MaxNameLength {
		err = catalogue.CheckName("schedule", r.After)
	}
	if err != nil {
		return nil, s.status(err)
	}
	limit := min(cmp.Or(r.Limit, maxSchedulesPerPage), maxSchedulesPerPage)
	page, next, err := s.schedules.List(ctx, r.Topic, r.After, int(limit))
	resp := &almanacv1.SchedulesListResponse{NextAfter: next}
	var rules recur.Cache
	for i := range page {
		resp.Schedules = append(resp.Schedules, s.withUpcomingRuns(&page[i], &rules))
	}
	return resp, s.status(err)
}

// SetPaused implements almanacv1.SchedulesServer.
func (s *schedulesServer) SetPaused(
	ctx context.Context, r *almanacv1.SchedulesSetPausedRequest,
) (*almanacv1.SchedulesSetPausedResponse, error) {
	c := timeline.ChangeSchedule{Op: timeline.ResumeSchedule}
	if r.Paused {
		c.Op = timeline.PauseSchedule
	}
	result, now, err := s.change(ctx, r, c)
	return &almanacv1.SchedulesSetPausedResponse{Schedule: now, Changed: result != timeline.ResultUnchanged},
		s.status(err)
}

// Delete implements almanacv1.SchedulesServer.
func (s *schedulesServer) Delete(
	ctx context.Context, r *almanacv1.SchedulesDeleteRequest,
) (*almanacv1.SchedulesDeleteResponse, error) {
	_, _, err := s.change(ctx, r, timeline.ChangeSchedule{Op: timeline.DeleteSchedule})
	return &almanacv1.SchedulesDeleteResponse{}, s.status(err)
}

func scheduleMessage(s *timeline.FoundSchedule, rules *recur.Cache) *almanacv1.Schedule {
	d := &almanacv1.ScheduleDefinition{
		Cron: s.Rule.Cron, TimeZone: s.Rule.Zone, EveryMs: s.Rule.EveryMS, CatchUpAll: s.CatchUp, Payload: s.Payload,
		NoOverlap: s.NoOverlap,
	}
	for _, h := range s.Headers {
		d.Headers = append(d.Headers, &almanacv1.Header{Name: h.Name, Value: h.Value})
	}
	return &almanacv1.Schedule{
		Name: s.Name, Definition: d, Paused: s.Paused, NextMs: nextRun(s, rules), Skipped: s.Skipped,
	}
}

// nextRun returns the time at which a schedule's next run is due, or 0 if there is none. That is
// normally its pending event. The rule is needed if that event was cancelled or moved, or if the
// leader has not published it yet.
func nextRun(s *timeline.FoundSchedule, rules *recur.Cache) int64 {
	if s.Paused || s.PlannedMS == recur.Never || s.PendingMS != 0 && s.PendingMS <= s.PlannedMS {
		return s.PendingMS
	}
	times, err := rules.Compile(s.Rule)
	if err != nil {
		return s.PendingMS
	}
	next := times.Next(s.PlannedMS)
	for slices.Contains(s.SpentMS, next) {
		next = times.Next(next)
	}
	if next != recur.Never && (s.PendingMS == 0 || next < s.PendingMS) {
		return next
	}
	return s.PendingMS
}
