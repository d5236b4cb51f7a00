package grpcapi

import (
	"context"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Count implements almanacv1.EventsServer.
func (s *eventsServer) Count(
	ctx context.Context, r *almanacv1.EventsCountRequest,
) (*almanacv1.EventsCountResponse, error) {
	resp, err := s.count(ctx, r)
	return resp, s.status(err)
}

func (s *eventsServer) count(
	ctx context.Context, r *almanacv1.EventsCountRequest,
) (*almanacv1.EventsCountResponse, error) {
	if err := catalogue.CheckName("topic", r.Topic); err != nil {
		return nil, err
	}
	filter, err := eventFilter(r.Filter)
	if err != nil {
		return nil, err
	}
	zone, err := time.LoadLocation(r.TimeZone)
	if err != nil || r.TimeZone == "Local" {
		return nil, fault.New(fault.Invalid, "unknown time zone %q",
			r.TimeZone).WithRemedy("use an IANA name such as Europe/Berlin or UTC")
	}
	c := &timeline.Count{Filter: filter, Exact: r.Exact, Outcomes: r.Outcomes}
	var begin func(int64) int64
	if r.StepMs != 0 {
		if r.By != almanacv1.EventStep_EVENT_STEP_UNSPECIFIED || r.StepMs < time.Second.Milliseconds() {
			return nil, fault.New(fault.Invalid,
				"step_ms (%d) must be at least 1000, and cannot be combined with the field \"by\"",
				r.StepMs).WithRemedy("set either the field \"by\" or a step_ms of 1000 or more")
		}
		c.StepMS, begin = r.StepMs, func(ms int64) int64 { return ms }
	}
	switch r.By {
	case almanacv1.EventStep_EVENT_STEP_UNSPECIFIED:
	case almanacv1.EventStep_EVENT_STEP_MINUTE:
		c.StepMS, begin = time.Minute.Milliseconds(), func(ms int64) int64 { return ms }
	case almanacv1.EventStep_EVENT_STEP_HOUR:
		c.StepMS, begin = hourStep(zone, s.now()), func(ms int64) int64 {
			return ms - int64(time.UnixMilli(ms).In(zone).Minute())*time.Minute.Milliseconds()
		}
	case almanacv1.EventStep_EVENT_STEP_DAY:
		c.StepMS, begin = hourStep(zone, s.now()), func(ms int64) int64 {
			y, m, d := time.UnixMilli(ms).In(zone).Date()
			return time.Date(y, m, d, 0, 0, 0, 0, zone).UnixMilli()
		}
	default:
		return nil, fault.New(fault.Invalid, "the field \"by\" has the unknown value %d", r.By)
	}
	steps, err := s.timeline.Count(ctx, r.Topic, c)
	if err != nil {
		return nil, err
	}
	if begin != nil {
		steps = timeline.Join(steps, begin)
	} else if len(steps) == 0 {
		steps = make([]timeline.Step, 1)
	}
	resp := &almanacv1.EventsCountResponse{Counts: make([]*almanacv1.EventCount, len(steps))}
	for i := range steps {
		resp.Counts[i] = apimsg.EventCount(&steps[i])
	}
	return resp, nil
}

// hourStep returns a bucket size in milliseconds. The buckets are used to count events per local
// hour or day in the given time zone. They are aligned to the Unix epoch, and each must lie within
// one local hour. The size is one hour if the zone's UTC offset is a whole number of hours, and 15
// minutes otherwise.
func hourStep(zone *time.Location, now time.Time) int64 {
	// Also check six months ahead, because a few zones shift by half an hour for daylight saving
	// time.
	for _, t := range []time.Time{now, now.AddDate(0, 6, 0)} {
		if _, offset := t.In(zone).Zone(); offset%3600 != 0 {
			return (15 * time.Minute).Milliseconds()
		}
	}
	return time.Hour.Milliseconds()
}
