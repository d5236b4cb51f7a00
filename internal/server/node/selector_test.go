package node

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protowire"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

const (
	jobPending = almanacv1.JobState_JOB_STATE_PENDING
	jobReady   = almanacv1.JobState_JOB_STATE_READY
	jobRunning = almanacv1.JobState_JOB_STATE_RUNNING
	jobBackoff = almanacv1.JobState_JOB_STATE_BACKOFF
	jobSnoozed = almanacv1.JobState_JOB_STATE_SNOOZED
	jobDead    = almanacv1.JobState_JOB_STATE_DEAD
)

var allJobStates = []almanacv1.JobState{jobPending, jobReady, jobRunning, jobBackoff, jobSnoozed, jobDead}

func inStates(states ...almanacv1.JobState) *almanacv1.JobSelector {
	return &almanacv1.JobSelector{States: states}
}

type modelJob struct {
	id, key, release, err, pattern string
	state                          almanacv1.JobState // 0 once the job has ended
	partition                      uint32
	dueMS, failedMS                int64
	cancelled                      bool
}

// selectedBy is the plain filter that the selector must equal.
func (j *modelJob) selectedBy(s *almanacv1.JobSelector) bool {
	return !slices.Contains([]bool{
		slices.Contains(s.States, j.state),
		strings.HasPrefix(j.id, s.GetIdPrefix()),
		strings.Contains(j.err, s.GetErrorContains()),
		s.OrderingKey == nil || string(s.OrderingKey) == j.key,
		s.Headers == nil || string(s.Headers[0].Value) == j.release,
		s.ErrorPattern == nil || *s.ErrorPattern == j.pattern,
		s.Partition == nil || *s.Partition == j.partition,
		j.dueMS >= s.GetFromMs(),
		s.ToMs == nil || j.dueMS < *s.ToMs,
		j.failedMS >= s.GetFailedAfterMs(),
		s.FailedBeforeMs == nil || (j.failedMS > 0 && j.failedMS < *s.FailedBeforeMs),
	}, false)
}

// apply makes a change, and reports whether it had an effect.
func (j *modelJob) apply(action almanacv1.JobAction) bool {
	dead := j.state == jobDead
	switch {
	case action == almanacv1.JobAction_JOB_ACTION_PURGE && dead:
		j.state = 0
	case action == almanacv1.JobAction_JOB_ACTION_PURGE || j.cancelled:
		return false
	case action == almanacv1.JobAction_JOB_ACTION_CANCEL && dead:
		j.cancelled = true
	case action == almanacv1.JobAction_JOB_ACTION_CANCEL:
		j.state = 0
	case dead:
		j.state, j.failedMS = jobReady, 0
		j.err, j.pattern = "", ""
	case j.state == jobBackoff || j.state == jobSnoozed:
		j.state = jobReady
	default:
		return false
	}
	return true
}

type jobModel struct {
	*polled
	random *rand.Rand
	jobs   map[string]*modelJob
}

func (m *jobModel) publish(count int, state almanacv1.JobState, delay time.Duration) {
	var events []client.NewEvent
	for range count {
		j := &modelJob{
			id: fmt.Sprint(len(m.jobs)), key: fmt.Sprint("k", m.random.IntN(7)), release: fmt.Sprint(m.random.IntN(3)),
			state: state,
		}
		m.jobs[j.id] = j
		events = append(events, client.NewEvent{
			MessageID: j.id, OrderingKey: []byte(j.key), Delay: delay,
			Headers: []client.Header{{Name: "release", Value: []byte(j.release)}},
		})
	}
	m.check(m.Events.Publish(m.ctx, "t", events...))
}

// answer receives jobs, and answers each as the callback decides.
func (p *polled) answer(count int, decide func(id string, u *almanacv1.DeliveryUpdate)) {
	for count > 0 {
		r, err := p.events.Receive(p.ctx, &almanacv1.ReceiveRequest{Topic: "t", Group: "g", Max: 100})
		p.check(r, err)
		request := &almanacv1.UpdateDeliveriesRequest{Topic: "t", Group: "g"}
		for _, d := range r.Events {
			u := &almanacv1.DeliveryUpdate{Id: d.Id}
			decide(d.MessageId, u)
			if u.Action != 0 {
				request.Updates = append(request.Updates, u)
			}
		}
		if len(request.Updates) > 0 {
			p.check(p.events.UpdateDeliveries(p.ctx, request))
		}
		count -= len(r.Events)
	}
}

func (m *jobModel) decide(id string, u *almanacv1.DeliveryUpdate) {
	j := m.jobs[id]
	switch m.random.IntN(5) {
	case 0:
		j.state, u.Action = 0, almanacv1.DeliveryAction_DELIVERY_ACTION_ACK
	case 1:
		j.state, u.Action = jobDead, almanacv1.DeliveryAction_DELIVERY_ACTION_GIVE_UP
	case 2:
		j.state, u.Action = jobBackoff, almanacv1.DeliveryAction_DELIVERY_ACTION_NACK
		u.DurationMs = time.Hour.Milliseconds()
	case 3:
		j.state, u.Action = jobSnoozed, almanacv1.DeliveryAction_DELIVERY_ACTION_SNOOZE
		u.DurationMs = time.Hour.Milliseconds()
	}
	if j.state == jobDead || j.state == jobBackoff {
		j.pattern = []string{"timed out after #", "no user #"}[m.random.IntN(2)]
		j.err = strings.ReplaceAll(j.pattern, "#", id)
		u.Error = j.err
	}
}

func (m *jobModel) randomSelector() *almanacv1.JobSelector {
	s := inStates()
	for range 1 + m.random.IntN(4) {
		s.States = append(s.States, allJobStates[m.random.IntN(len(allJobStates))])
	}
	j := m.jobs[fmt.Sprint(m.random.IntN(len(m.jobs)))]
	filters := []func(){
		func() { s.IdPrefix = new(j.id[:1]) },
		func() { s.OrderingKey = []byte(j.key) },
		func() { s.Headers = []*almanacv1.Header{{Name: "release", Value: []byte(j.release)}} },
		func() { s.ErrorContains = new("out") },
		func() { s.ErrorPattern = new(j.pattern) },
		func() { s.Partition = new(j.partition) },
		func() { s.FromMs, s.ToMs = new(max(j.dueMS, 1)), nil },
		func() { s.FromMs, s.ToMs = nil, new(max(j.dueMS, 1)) },
		func() { s.FailedAfterMs, s.FailedBeforeMs = new(max(j.failedMS, 1)), nil },
		func() { s.FailedAfterMs, s.FailedBeforeMs = nil, new(max(j.failedMS, 1)) },
	}
	for range 1 + m.random.IntN(2) {
		filters[m.random.IntN(len(filters))]()
	}
	return s
}

// compare checks a list and a count against the model, and returns the list.
func (m *jobModel) compare(s *almanacv1.JobSelector, newestFirst bool) (list []*almanacv1.Job) {
	m.t.Helper()
	want, got := map[string]almanacv1.JobState{}, map[string]almanacv1.JobState{}
	wantErrors, gotErrors := map[string]uint64{}, map[string]uint64{}
	for id, j := range m.jobs {
		if j.selectedBy(s) {
			want[id] = j.state
			wantErrors[j.pattern]++
		}
	}
	for j, err := range m.Jobs.List(m.ctx, &almanacv1.JobsListRequest{
		Topic: "t", Group: "g", Selector: s, NewestFirst: newestFirst, Limit: uint32(1 + len(want)/5),
	}) {
		m.check(j, err)
		list = append(list, j)
		got[j.Event.MessageId] = j.State
	}
	if len(list) != len(want) || !maps.Equal(got, want) {
		m.t.Fatalf("%v: the list of %d jobs differs from the model's %d", s, len(list), len(want))
	}
	total, err := m.Jobs.Count(m.ctx, &almanacv1.JobsCountRequest{Topic: "t", Group: "g", Selector: s, ByError: true})
	m.check(total, err)
	for _, g := range total.Errors {
		gotErrors[g.Pattern] = g.Count
	}
	if int(total.Count) != len(want) || !maps.Equal(gotErrors, wantErrors) {
		m.t.Fatalf("%v: counted %v, want %v", s, total, wantErrors)
	}
	return list
}

// change makes a dry run, then the change, and then repeats it.
func (m *jobModel) change(s *almanacv1.JobSelector, action almanacv1.JobAction) {
	var changed uint64
	for _, j := range m.jobs {
		if j.selectedBy(s) && j.apply(action) {
			changed++
		}
	}
	for i, want := range []uint64{changed, changed, 0} {
		r := &almanacv1.JobsChangeRequest{Topic: "t", Group: "g", Selector: s, Action: action, DryRun: i == 0}
		if got, err := m.Jobs.Change(m.ctx, r, nil); err != nil || got.Changed != want {
			m.t.Fatalf("call %d of %v: %+v, %v; want %d changes", i, r, got, err, want)
		}
	}
	m.compare(inStates(allJobStates...), false)
}

func TestSelectorMatchesPlainFilter(t *testing.T) {
	tier.Slow(t)
	t.Parallel()
	m := &jobModel{startPolled(t, 0, 0, &almanacv1.GroupPolicy{}), rand.New(rand.NewPCG(1, 2)), map[string]*modelJob{}}
	m.publish(2000, jobRunning, 0)
	m.answer(2000, m.decide)
	m.check(m.Groups.Alter(m.ctx,
		&almanacv1.GroupsAlterRequest{Topic: "t", Group: "g", Policy: &almanacv1.GroupPolicy{Paused: new(true)}}))
	m.publish(1500, jobReady, 0)
	m.publish(1000, jobPending, time.Hour)
	running := 0
	for _, j := range m.jobs {
		if j.state == jobRunning {
			running++
		}
	}
	poll.True(t, "the leaders know all running jobs", func() bool {
		r, err := m.Jobs.Count(m.ctx,
			&almanacv1.JobsCountRequest{Topic: "t", Group: "g", Selector: inStates(jobRunning)})
		return err == nil && int(r.Count) == running
	})
	for _, listed := range m.compare(inStates(allJobStates...), false) {
		j := m.jobs[listed.Event.MessageId]
		j.partition = listed.Event.Partition
		j.dueMS, j.failedMS = listed.Event.Position.DueMs, listed.FailedMs
		if (j.failedMS >= j.dueMS) != (j.err != "") {
			t.Fatalf("the time of the failure is wrong: %v", listed)
		}
	}
	rounds := tier.Size(t, 20, 60)
	for round := range rounds {
		s := m.randomSelector()
		m.compare(s, false)
		if round >= rounds*7/10 {
			m.change(s, almanacv1.JobAction(1+round%3))
		}
		s.States = []almanacv1.JobState{jobDead}
		newer := func(a, b *almanacv1.Job) int { return cmp.Compare(b.DiedMs, a.DiedMs) }
		if !slices.IsSortedFunc(m.compare(s, true), newer) {
			t.Fatalf("%v: the newest dead jobs are not first", s)
		}
	}
}

func TestJobsChangeRejectsSelectorsThatCouldWiden(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 1, 1, &almanacv1.GroupPolicy{MaxAttempts: new(uint32(1))})
	p.settle(nackOf(p.deliveries[0].Id, "x", 0))
	dead, future := []almanacv1.JobState{jobDead}, inStates(jobDead)
	future.ProtoReflect().SetUnknown(append(protowire.AppendTag(nil, 99, protowire.VarintType), 1))
	for _, s := range []*almanacv1.JobSelector{
		nil, {}, future, inStates(0), inStates(259), inStates(almanacv1.JobState_JOB_STATE_RETRYING),
		{States: dead, IdPrefix: new("")}, {States: dead, OrderingKey: []byte{}},
		{States: dead, ErrorContains: new("")},
		{States: dead, ToMs: new(int64(0))}, {States: dead, FailedBeforeMs: new(int64(0))},
	} {
		r := &almanacv1.JobsChangeRequest{
			Topic: "t", Group: "g", Selector: s, Action: almanacv1.JobAction_JOB_ACTION_PURGE,
		}
		if _, err := p.Jobs.Change(p.ctx, r, nil); err == nil {
			t.Errorf("%v was accepted", s)
		}
	}
	p.wantJobs(&almanacv1.JobsListRequest{State: jobDead}, p.deliveries)
}

func TestJobsChangeRetriesEachJobOnce(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 8, 1, &almanacv1.GroupPolicy{MaxAttempts: new(uint32(1))})
	for _, d := range p.deliveries {
		p.settle(nackOf(d.Id, "x", 0))
	}
	// At this rate, a batch has one job. It dies again before the next batch.
	diedAgain := 0
	result, err := p.Jobs.Change(p.ctx, &almanacv1.JobsChangeRequest{
		Topic: "t", Group: "g", Selector: inStates(jobDead), Action: almanacv1.JobAction_JOB_ACTION_RETRY, Rate: 19,
	}, func(changed uint64) {
		p.answer(int(changed)-diedAgain, func(_ string, u *almanacv1.DeliveryUpdate) {
			u.Action = almanacv1.DeliveryAction_DELIVERY_ACTION_GIVE_UP
			diedAgain++
		})
	})
	if err != nil || result.Changed != 8 {
		t.Errorf("%+v, %v", result, err)
	}
}

func TestJobsChangeKeepsToItsDryRun(t *testing.T) {
	t.Parallel()
	const (
		retry  = almanacv1.JobAction_JOB_ACTION_RETRY
		cancel = almanacv1.JobAction_JOB_ACTION_CANCEL
		purge  = almanacv1.JobAction_JOB_ACTION_PURGE
		die    = almanacv1.DeliveryAction_DELIVERY_ACTION_GIVE_UP
		fail   = almanacv1.DeliveryAction_DELIVERY_ACTION_NACK
		snooze = almanacv1.DeliveryAction_DELIVERY_ACTION_SNOOZE
	)
	// Each case has one job in its state, and one that is running. After the dry run, the running
	// job gets the same answer, and so does a new one.
	for name, x := range map[string]struct {
		selector *almanacv1.JobSelector
		action   almanacv1.JobAction
		answer   almanacv1.DeliveryAction
		delay    time.Duration
		want     uint64
	}{
		"purge dead":             {inStates(jobDead), purge, die, 0, 1},
		"retry dead":             {inStates(jobBackoff, jobDead), retry, die, 0, 1},
		"cancel dead":            {inStates(jobDead), cancel, die, 0, 1},
		"retry backoff":          {inStates(jobBackoff), retry, fail, time.Hour, 1},
		"cancel backoff":         {inStates(jobBackoff), cancel, fail, time.Hour, 1},
		"cancel all that die":    {inStates(allJobStates...), cancel, die, 0, 2},
		"cancel all that snooze": {inStates(allJobStates...), cancel, snooze, time.Hour, 2},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := startPolled(t, 1, 1, &almanacv1.GroupPolicy{})
			decide := func(_ string, u *almanacv1.DeliveryUpdate) {
				u.Action, u.DurationMs = x.answer, x.delay.Milliseconds()
			}
			p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{}))
			p.answer(1, decide)
			r, _ := p.preview(x.selector, x.action)

			u := &almanacv1.DeliveryUpdate{Id: p.deliveries[0].Id}
			decide("", u)
			p.check(p.events.UpdateDeliveries(p.ctx,
				&almanacv1.UpdateDeliveriesRequest{Topic: "t", Group: "g", Updates: []*almanacv1.DeliveryUpdate{u}}))
			p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{}))
			p.answer(1, decide)
			p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{}, client.NewEvent{Delay: time.Hour}))
			if got, err := p.Jobs.Change(p.ctx, r, nil); err != nil || got.Changed != x.want {
				t.Errorf("%+v, %v; want %d changes", got, err, x.want)
			}
		})
	}
}

func TestJobsChangeLeavesJobThatBecameReadyAfterDryRun(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{}))
	p.answer(1, func(_ string, u *almanacv1.DeliveryUpdate) {
		u.Action, u.DurationMs = almanacv1.DeliveryAction_DELIVERY_ACTION_SNOOZE, 1000
	})
	p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{Delay: time.Second}))
	r, counted := p.preview(inStates(jobReady), almanacv1.JobAction_JOB_ACTION_CANCEL)
	poll.True(t, "both jobs are ready", func() bool {
		ready, err := p.Jobs.Count(p.ctx, &almanacv1.JobsCountRequest{Topic: "t", Group: "g", Selector: r.Selector})
		return err == nil && ready.Count == 2
	})
	got, err := p.Jobs.Change(p.ctx, r, nil)
	if err != nil || got.Changed > counted || got.Changed+got.Left["changed"] != 2 {
		t.Errorf("%+v, %v; the dry run counted %d", got, err, counted)
	}
}

func TestJobsCancelFreesAKeyAfterTheJobsBehindIt(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{Mode: almanacv1.GroupMode_GROUP_MODE_ORDERED})
	p.check(p.Events.Publish(p.ctx, "t", slices.Repeat([]client.NewEvent{{OrderingKey: []byte("k")}}, 3)...))
	p.answer(1, func(_ string, u *almanacv1.DeliveryUpdate) {
		u.Action, u.DurationMs = almanacv1.DeliveryAction_DELIVERY_ACTION_NACK, time.Hour.Milliseconds()
	})
	selector := inStates(jobReady, jobBackoff)
	selector.OrderingKey = []byte("k")
	request, counted := p.preview(selector, almanacv1.JobAction_JOB_ACTION_CANCEL)
	request.Rate = 10 // one job per batch
	result, err := p.Jobs.Change(p.ctx, request, func(changed uint64) {
		r, err := p.events.Receive(p.ctx, &almanacv1.ReceiveRequest{Topic: "t", Group: "g", WaitMs: new(int64)})
		if err != nil || len(r.Events) > 0 {
			t.Errorf("after %d cancels, a poll returns %v, %v", changed, r, err)
		}
	})
	if err != nil || counted != 3 || result.Changed != 3 || len(result.Left) > 0 {
		t.Errorf("the dry run counts %d jobs, and the cancel returns %+v, %v", counted, result, err)
	}
}

func TestJobsRetryKeepsTheOrderOfAKey(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{Mode: almanacv1.GroupMode_GROUP_MODE_ORDERED})
	for _, id := range []string{"first", "second"} {
		p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{MessageID: id, OrderingKey: []byte("k")}))
	}
	var failed []string
	fail := func(id string, u *almanacv1.DeliveryUpdate) {
		failed = append(failed, id)
		u.Action, u.DurationMs = almanacv1.DeliveryAction_DELIVERY_ACTION_NACK, time.Hour.Milliseconds()
	}
	p.answer(1, func(_ string, u *almanacv1.DeliveryUpdate) {
		u.Action = almanacv1.DeliveryAction_DELIVERY_ACTION_GIVE_UP
	})
	p.answer(1, fail)
	request := &almanacv1.JobsChangeRequest{
		Topic: "t", Group: "g", Selector: inStates(jobDead, jobBackoff), Action: almanacv1.JobAction_JOB_ACTION_RETRY,
		Rate: 10, // one job per batch
	}
	result, err := p.Jobs.Change(p.ctx, request, func(changed uint64) {
		if changed > 0 && len(failed) == 1 {
			p.answer(1, fail)
		}
	})
	if err != nil || result.Changed != 2 || !slices.Equal(failed, []string{"second", "first"}) {
		t.Errorf("the retry returns %+v, %v, and the jobs fail in the order %v", result, err, failed)
	}
}

// preview makes a dry run, and returns the request for its change, and its count.
func (p *polled) preview(s *almanacv1.JobSelector, action almanacv1.JobAction) (*almanacv1.JobsChangeRequest, uint64) {
	r := &almanacv1.JobsChangeRequest{Topic: "t", Group: "g", Selector: s, Action: action, DryRun: true}
	first, err := almanacv1.NewJobsClient(p.Conn()).Change(p.ctx, r)
	p.check(first, err)
	r.Token = first.StartToken
	counted, err := p.Jobs.Change(p.ctx, r, nil)
	p.check(counted, err)
	r.DryRun = false
	return r, counted.Changed
}

func TestJobsCountFindsFrequentErrorAfterManyRareOnes(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	p.check(p.Events.Publish(p.ctx, "t", slices.Repeat([]client.NewEvent{{OrderingKey: []byte("k")}}, 700)...))
	n := 0
	p.answer(700, func(_ string, u *almanacv1.DeliveryUpdate) {
		n++
		u.Action, u.Error = almanacv1.DeliveryAction_DELIVERY_ACTION_GIVE_UP, strings.Repeat("x", min(n, 601))
	})
	r, err := p.Jobs.Count(p.ctx,
		&almanacv1.JobsCountRequest{Topic: "t", Group: "g", Selector: inStates(jobDead), ByError: true})
	p.check(r, err)
	if r.Count != 700 || len(r.Errors) != 500 || r.Errors[0].Count != 100 {
		t.Errorf("%d jobs are in %d groups, of which the largest has %d", r.Count, len(r.Errors), r.Errors[0].Count)
	}
}

func TestOverviewListsOnlyGroupsWithFailures(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	retrying := 0
	for _, step := range []struct {
		jobs, failingGroups int
		action              almanacv1.DeliveryAction
		delay               time.Duration
	}{
		{300, 0, almanacv1.DeliveryAction_DELIVERY_ACTION_SNOOZE, 24 * time.Hour},
		{1, 1, almanacv1.DeliveryAction_DELIVERY_ACTION_NACK, time.Hour},
	} {
		p.check(p.Events.Publish(p.ctx, "t",
			slices.Repeat([]client.NewEvent{{OrderingKey: []byte("k")}}, step.jobs)...))
		p.answer(step.jobs, func(_ string, u *almanacv1.DeliveryUpdate) {
			u.Action, u.DurationMs = step.action, step.delay.Milliseconds()
		})
		retrying += step.jobs
		poll.Until(t, time.Minute, "the overview", func(ctx context.Context) error {
			o, err := p.Cluster.Overview(ctx)
			p.check(o, err)
			if len(o.Topics) != 1 || int(o.Topics[0].Waiting) != retrying ||
				len(o.FailingGroups) != step.failingGroups {
				return fmt.Errorf("the topics are %v, and the failing groups are %v", o.Topics, o.FailingGroups)
			}
			if step.failingGroups > 0 && o.FailingGroups[0].Failed != 1 {
				t.Errorf("snoozed jobs count as failed: %v", o.FailingGroups)
			}
			return nil
		})
	}
}
