package node

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc/metadata"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

func TestSearchesCoverOnlyReadableTopics(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	for _, topic := range []string{"Mail", "secret"} {
		p.check(p.Events.CreateTopic(p.ctx, topic, client.TopicOptions{Partitions: 1}))
		p.check(p.Groups.Create(p.ctx, &almanacv1.GroupsCreateRequest{Topic: topic, Group: "g"}))
	}
	for _, topic := range []string{"Mail", "secret", "t"} {
		p.check(p.Events.Publish(p.ctx, topic, client.NewEvent{MessageID: "job", OrderingKey: []byte(topic)}))
		for _, name := range []string{"a", "b", "mailing"} {
			p.check(p.Schedules.Put(p.ctx, topic, name, client.ScheduleDefinition{Cron: "0 0 1 1 *"}))
		}
	}
	p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{MessageID: "other"}))
	p.check(p.Access.CreateUser(p.ctx, &almanacv1.CreateUserRequest{
		User: &almanacv1.User{Name: "ann", Grants: []string{"inspect:Mail", "subscribe:t", "publish:secret"}},
	}))
	token := tokenFor(p.ctx, t, p.Client, "second", "ann")
	p.check(showing(t, p.node, tokenFor(p.ctx, t, p.Client, "first", "root")).Access.Set(p.ctx, true))
	ctx := metadata.AppendToOutgoingContext(p.ctx, "authorization", "Bearer "+token)
	conn := rawConnection(t, p.node.Address())

	for id, want := range map[string][]string{"job": {"Mail", "t"}, "other": {"t"}, "missing": nil} {
		var got []string
		for r := (&almanacv1.JobsLocateRequest{MessageId: id, Group: "g"}); ; {
			page, err := almanacv1.NewJobsClient(conn).Locate(ctx, r)
			p.check(page, err)
			got = append(got, page.Topics...)
			r.FromTopic = page.NextTopic
			if r.FromTopic == "" {
				break
			}
		}
		if !slices.Equal(got, want) {
			t.Errorf("the ID %q is in the topics %q, want %q", id, got, want)
		}
	}
	for contains, want := range map[string][]string{
		"":     {"Mail/a", "Mail/b", "Mail/mailing", "t/a", "t/b", "t/mailing"},
		"mAIL": {"Mail/a", "Mail/b", "Mail/mailing", "t/mailing"},
		"b":    {"Mail/b", "t/b"},
	} {
		for limit := range uint32(5) {
			var got []string
			for r := (&almanacv1.SchedulesListAllRequest{Contains: contains, Limit: limit}); ; {
				page, err := almanacv1.NewSchedulesClient(conn).ListAll(ctx, r)
				p.check(page, err)
				if limit > 0 && len(page.Schedules) > int(limit) {
					t.Errorf("a page has %d schedules, despite the limit %d", len(page.Schedules), limit)
				}
				for _, s := range page.Schedules {
					got = append(got, s.Topic+"/"+s.Schedule.Name)
				}
				r.FromTopic, r.After = page.NextTopic, page.NextAfter
				if r.FromTopic == "" {
					break
				}
			}
			if !slices.Equal(got, want) {
				t.Errorf("in pages of %d, %q selects %q, want %q", limit, contains, got, want)
			}
		}
	}
}

func TestScheduleHasUpcomingRunsInItsZone(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	p.check(p.Schedules.Put(p.ctx, "t", "s", client.ScheduleDefinition{Cron: "30 2 1 1,7 *", TimeZone: "Europe/Berlin"}))
	schedules := almanacv1.NewSchedulesClient(rawConnection(t, p.node.Address()))
	get := func() *almanacv1.Schedule {
		r, err := schedules.Get(p.ctx, &almanacv1.SchedulesGetRequest{Topic: "t", Name: "s"})
		p.check(r, err)
		return r.Schedule
	}
	s := get()
	if len(s.Upcoming) != 5 || s.Upcoming[0].DueMs != s.NextMs {
		t.Fatalf("the schedule is %v", s)
	}
	first := time.UnixMilli(s.NextMs).UTC()
	for i, run := range s.Upcoming {
		local := time.UnixMilli(run.DueMs).In(time.FixedZone("", int(run.UtcOffsetSeconds)))
		want := fmt.Sprint(first.AddDate(0, 6*i, 0).Format(time.DateOnly), " 02:30:00")
		if got := local.Format(time.DateTime); got != want {
			t.Errorf("run %d is at %s, want %s", i, got, want)
		}
	}
	p.check(p.Schedules.SetPaused(p.ctx, "t", "s", true))
	if s := get(); len(s.Upcoming) > 0 {
		t.Errorf("a paused schedule has the runs %v", s.Upcoming)
	}
}
