package grpcapi

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync/atomic"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/recur"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// schedulePage is a page of one topic's schedules.
type schedulePage struct {
	list []timeline.FoundSchedule
	next string // the name after which the topic's next page starts; empty if there is none
}

// ListAll implements almanacv1.SchedulesServer.
func (s *schedulesServer) ListAll(
	ctx context.Context, r *almanacv1.SchedulesListAllRequest,
) (*almanacv1.SchedulesListAllResponse, error) {
	if len(r.After) > catalogue.MaxNameLength {
		return nil, s.status(catalogue.CheckName("schedule", r.After))
	}
	topics, err := s.topics.readable(ctx, "", r.FromTopic)
	if err != nil {
		return nil, s.status(err)
	}
	limit := int(min(cmp.Or(r.Limit, maxSchedulesPerPage), maxSchedulesPerPage))
	var found atomic.Int64
	reads, next := walkTopics(ctx, topics, func(ctx context.Context, topic string) (schedulePage, bool, error) {
		page, err := s.matchingPage(ctx, topic, r, limit)
		total := found.Add(int64(len(page.list)))
		return page, page.next != "" || total > int64(limit), err
	})

	resp := &almanacv1.SchedulesListAllResponse{NextTopic: next}
	var rules recur.Cache
	for _, read := range reads {
		if read.unavailable {
			resp.UnavailableTopics = append(resp.UnavailableTopics, read.topic)
		}
		page := read.value
		for i := range page.list {
			if len(resp.Schedules) == limit {
				last := resp.Schedules[limit-1]
				resp.NextTopic, resp.NextAfter = last.Topic, last.Schedule.Name
				return resp, nil
			}
			resp.Schedules = append(resp.Schedules,
				&almanacv1.TopicSchedule{Topic: read.topic, Schedule: s.withUpcomingRuns(&page.list[i], &rules)})
		}
		if page.next != "" {
			resp.NextTopic, resp.NextAfter = read.topic, page.next
			break
		}
	}
	return resp, nil
}

// matchingPage reads one page of a topic's schedules, and keeps those that the request selects.
func (s *schedulesServer) matchingPage(
	ctx context.Context, topic string, r *almanacv1.SchedulesListAllRequest, limit int,
) (page schedulePage, err error) {
	after := ""
	if topic == r.FromTopic {
		after = r.After
	}
	part := strings.ToLower(r.Contains)
	if strings.Contains(strings.ToLower(topic), part) {
		page.list, page.next, err = s.schedules.List(ctx, topic, after, limit)
		return page, err
	}
	page.list, page.next, err = s.schedules.List(ctx, topic, after, maxSchedulesPerPage)
	page.list = slices.DeleteFunc(page.list, func(found timeline.FoundSchedule) bool {
		return !strings.Contains(strings.ToLower(found.Name), part)
	})
	page.list = slices.Clone(page.list) // A walk would otherwise keep the full page of each topic.
	return page, err
}
