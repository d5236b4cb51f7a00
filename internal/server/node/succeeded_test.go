package node

import (
	"cmp"
	"flag"
	"fmt"
	"slices"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

const jobSucceeded = almanacv1.JobState_JOB_STATE_SUCCEEDED

// wantSucceeded checks the IDs and the order of a listing, with several sizes of pages.
func (p *polled) wantSucceeded(s *almanacv1.JobSelector, want []string) {
	p.t.Helper()
	for _, limit := range []uint32{1, 7, 1000} {
		var ids []string
		var ends []int64
		for j, err := range p.Jobs.List(p.ctx,
			&almanacv1.JobsListRequest{Topic: "t", Group: "g", Selector: s, Limit: limit, PayloadBytes: 1}) {
			p.check(j, err)
			ids = append(ids, j.Event.MessageId)
			ends = append(ends, j.EndedMs)
		}
		if !slices.IsSortedFunc(ends, func(a, b int64) int { return cmp.Compare(b, a) }) || slices.Contains(ends, 0) {
			p.t.Errorf("pages of %d have the ends %v", limit, ends)
		}
		if !slices.Equal(slices.Sorted(slices.Values(ids)), slices.Sorted(slices.Values(want))) {
			p.t.Errorf("pages of %d have the jobs %v, want %v", limit, ids, want)
		}
	}
}

// The jobs are in two ranges, their payloads exceed a page, and some end in the same millisecond.
func TestJobsListReturnsSucceededNewestFirst(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 44, 80<<10, &almanacv1.GroupPolicy{})
	p.wantSucceeded(inStates(jobSucceeded), nil)
	p.update(p.deliveries[0], "ACK", 0)
	for _, d := range p.deliveries[1:4] {
		p.write(&almanacv1.RecordWrite{DeliveryId: d.Id, Action: almanacv1.RecordAction_RECORD_ACTION_STEP, Name: "s"})
	}
	p.update(p.deliveries[1], "GIVE_UP", 0)
	p.check(p.Events.Cancel(p.ctx, "t", client.EventRef{MessageID: p.deliveries[2].MessageId}))
	rest := p.deliveries[4:]
	slices.SortFunc(rest, func(a, b *almanacv1.Delivery) int { return cmp.Compare(a.MessageId, b.MessageId) })
	var want []string
	for batch := range slices.Chunk(rest, 8) {
		var writes []*almanacv1.RecordWrite
		for _, d := range batch {
			writes = append(writes, &almanacv1.RecordWrite{DeliveryId: d.Id, Action: finishAction})
			want = append(want, d.MessageId)
		}
		p.write(writes...)
	}

	// Another group's records are in the same index.
	p.check(p.Groups.Create(p.ctx, &almanacv1.GroupsCreateRequest{Topic: "t", Group: "other"}))
	other, err := p.events.Receive(p.ctx, &almanacv1.ReceiveRequest{Topic: "t", Group: "other", Max: 10})
	p.check(other, err)
	for _, d := range other.Events {
		p.check(p.records().Write(p.ctx, &almanacv1.RecordsWriteRequest{
			Topic: "t", Group: "other", Writes: []*almanacv1.RecordWrite{{DeliveryId: d.Id, Action: finishAction}},
		}))
	}
	p.wantSucceeded(inStates(jobSucceeded), want)

	filtered := inStates(jobSucceeded)
	filtered.IdPrefix = new("2")
	p.wantSucceeded(filtered, slices.DeleteFunc(want, func(id string) bool { return id[0] != '2' }))

	// After a reset, the records belong to earlier runs.
	p.check(p.Groups.Reset(p.ctx, &almanacv1.GroupsResetRequest{Topic: "t", Group: "g", To: &almanacv1.GroupStart{}}))
	p.wantSucceeded(inStates(jobSucceeded), nil)
}

func TestJobsRejectSucceededUnlessListedAlone(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	alone, mixed := inStates(jobSucceeded), inStates(jobSucceeded, jobDead)
	_, listErr := p.Jobs.Page(p.ctx, &almanacv1.JobsListRequest{Topic: "t", Group: "g", Selector: mixed})
	_, countErr := p.Jobs.Count(p.ctx, &almanacv1.JobsCountRequest{Topic: "t", Group: "g", Selector: alone})
	_, changeErr := p.Jobs.Change(p.ctx, &almanacv1.JobsChangeRequest{
		Topic: "t", Group: "g", Selector: alone, Action: almanacv1.JobAction_JOB_ACTION_CANCEL,
	}, nil)
	for i, err := range []error{listErr, countErr, changeErr} {
		if client.ReasonOf(err) != "invalid_argument" {
			t.Errorf("call %d: %v", i, err)
		}
	}
}

func TestRecordsDescribeFindsJobWithoutItsOrderingKey(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	want := func(id string, matches int, status almanacv1.JobStatus) {
		t.Helper()
		r, err := p.records().Describe(p.ctx, &almanacv1.RecordsDescribeRequest{
			Topic: "t", Group: "g", Event: &almanacv1.EventRef{MessageId: id}, AnyOrderingKey: true,
		})
		if err != nil || len(r.Matches) != matches || r.Record.Status != status {
			t.Errorf("%s: %v, %v", id, r, err)
		}
	}
	for i := range 16 {
		id, key := fmt.Sprint(i), fmt.Append(nil, "key", i)
		p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{MessageID: id, OrderingKey: key, Delay: time.Hour},
			client.NewEvent{MessageID: "shared", OrderingKey: key}))
		want(id, 1, almanacv1.JobStatus_JOB_STATUS_PENDING)
		p.check(p.Events.Cancel(p.ctx, "t", client.EventRef{MessageID: id, OrderingKey: key}))
		want(id, 1, almanacv1.JobStatus_JOB_STATUS_CANCELLED)
	}
	want("shared", 16, almanacv1.JobStatus_JOB_STATUS_READY)
	want("missing", 0, almanacv1.JobStatus_JOB_STATUS_UNKNOWN)
}

var succeededJobs = flag.Int("succeeded", 0, "the number of jobs for TestSucceededFirstPageTime")

// TestSucceededFirstPageTime only measures, and logs its result.
func TestSucceededFirstPageTime(t *testing.T) {
	if *succeededJobs == 0 {
		t.Skip("the flag -succeeded is not set")
	}
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	p.ctx = t.Context()
	const batch = 1000
	for published, finished := 0, 0; finished < *succeededJobs; {
		if published == finished {
			events := make([]client.NewEvent, batch)
			for i := range events {
				events[i] = client.NewEvent{MessageID: fmt.Sprint(published + i), Payload: make([]byte, 256)}
			}
			p.check(p.Events.Publish(p.ctx, "t", events...))
			published += batch
		}
		r, err := p.events.Receive(p.ctx, &almanacv1.ReceiveRequest{Topic: "t", Group: "g", Max: batch})
		p.check(r, err)
		var writes []*almanacv1.RecordWrite
		for _, d := range r.Events {
			writes = append(writes, &almanacv1.RecordWrite{DeliveryId: d.Id, Action: finishAction, Value: []byte("1")})
		}
		finished += len(p.write(writes...))
	}
	began := time.Now()
	page, err := p.Jobs.Page(p.ctx,
		&almanacv1.JobsListRequest{Topic: "t", Group: "g", Selector: inStates(jobSucceeded)})
	p.check(page, err)
	t.Logf("the first %d of %d jobs took %v", len(page.Jobs), *succeededJobs, time.Since(began))
}
