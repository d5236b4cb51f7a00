package simtest

import (
	"fmt"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// tenants enqueues and cancels jobs that share an ID and a partition, and differ only in their
// keys. The jobs never fall due, so the client can predict every result. After an unknown outcome,
// it continues with a new ID.
type tenants struct {
	w         *World
	leader    leaders
	busy      bool
	partition base.PartitionID
	round     int
	jobs      map[string]*tenantJob // by key
}

type tenantJob struct {
	task, seed string
	handle     base.Position // zero if a transaction has enqueued the job
	cancelled  bool
}

const (
	tenantsClient  = 900
	sharedIDPrefix = "report-"
)

func (l *load) startTenants() {
	w := l.w
	if (!w.cfg.Transfers && !w.cfg.Workflows) || w.cfg.Level < timeline.KeyedIDLevel {
		return
	}
	c := &tenants{w: w, leader: make(leaders)}
	c.startOver()
	l.clients = append(l.clients, c)
	w.after(w.between(0, 200*time.Millisecond), c.next)
}

func (c *tenants) idle() bool     { return !c.busy }
func (c *tenants) String() string { return "the client whose tenants share an ID" }

func (c *tenants) id() string { return fmt.Sprint(sharedIDPrefix, c.round) }

func isSharedID(id string) bool { return strings.HasPrefix(id, sharedIDPrefix) }

func (c *tenants) startOver() {
	c.round++
	c.partition = partition(base.Partition(c.w.rng.IntN(partitions)))
	c.jobs = map[string]*tenantJob{}
}

func (c *tenants) next() {
	w := c.w
	if w.load.stopping {
		return
	}
	if !w.hasLevel(c.partition, timeline.KeyedIDLevel) { // The model has the rules of that level.
		c.over(nil)
		return
	}
	c.busy = true
	key := pick(w.rng, "", "ann", "bob")
	job := &tenantJob{task: pick(w.rng, "invoice", "invoice", "receipt"), seed: pick(w.rng, "", "step", "row")}
	switch w.rng.IntN(4) {
	case 0:
		c.cancel(key)
	case 1:
		c.cancelAndEnqueue(key, job)
	default:
		c.enqueue(key, job)
	}
}

func (c *tenants) over(err error) {
	if fault.KindOf(err) == fault.UnknownOutcome {
		c.startOver()
	}
	c.busy = false
	c.w.after(c.w.between(20*time.Millisecond, 200*time.Millisecond), c.next)
}

func (c *tenants) event(key string, job *tenantJob) timeline.NewEvent {
	headers := []timeline.Header{{Name: "task", Value: []byte(job.task)}}
	if job.seed != "" {
		headers = append(headers, timeline.Header{Name: timeline.HeaderSeed, Value: []byte(job.seed)})
	}
	return timeline.NewEvent{
		MessageID: c.id(), OrderingKey: []byte(key), Headers: headers, DelayMS: (24 * time.Hour).Milliseconds(),
	}
}

func (c *tenants) ref(key string) timeline.Ref {
	return timeline.Ref{MessageID: c.id(), KeyDigest: timeline.KeyDigest([]byte(key))}
}

// outcomeBeside returns the outcome of enqueuing a job while `holder`, which may be nil, is the
// newest one with its ID and key.
func (j *tenantJob) outcomeBeside(holder *tenantJob) timeline.PublishOutcome {
	switch {
	case holder == nil:
		return timeline.OutcomePublished
	case holder.cancelled && (j.seed == "" || j.seed != holder.seed || j.task != holder.task):
		return timeline.OutcomePublished
	case j.task != holder.task:
		return timeline.OutcomeRejected
	}
	return timeline.OutcomeDuplicate
}

func (j *tenantJob) mayBeAt(pos base.Position) bool {
	return j.handle == pos || j.handle == base.Position{}
}

func (c *tenants) send(kind command.Kind, request base.RequestID, body any, check func(*command.Result)) {
	h := command.Header{Kind: kind, RequestAttempt: base.RequestAttempt{Request: request}}
	c.w.propose(c.leader, keys.Partition(c.partition), h, body, 2*time.Second, func(res *command.Result, err error) {
		if err == nil {
			check(res)
		}
		c.over(err)
	})
}

func (c *tenants) enqueue(key string, job *tenantJob) {
	request := c.w.newRequest(tenantsClient)
	body := &timeline.Publish{Batches: []timeline.Batch{{
		Partition: c.partition, Events: []timeline.NewEvent{c.event(key, job)},
		Parts: []timeline.Part{{Request: request, Events: 1}},
	}}}
	c.send(command.KindPublish, request, body, func(res *command.Result) {
		got := res.Published[0]
		if got.Rejection != nil && got.Rejection.Kind == fault.Locked {
			return
		}
		holder := c.jobs[key]
		want := job.outcomeBeside(holder)
		if got.Outcome != want || (want == timeline.OutcomeDuplicate && !holder.mayBeAt(got.Handle)) {
			c.w.violated("invariant 13: enqueuing %+v as %s of %q beside %+v was answered %+v",
				job, c.id(), key, holder, got)
		}
		if want == timeline.OutcomePublished {
			job.handle = got.Handle
			c.jobs[key] = job
		}
	})
}

func (c *tenants) cancel(key string) {
	body := &timeline.Cancel{Partition: c.partition, Events: []timeline.Ref{c.ref(key)}}
	c.send(command.KindCancel, c.w.newRequest(tenantsClient), body, func(res *command.Result) {
		got := res.Changes[0]
		holder := c.jobs[key]
		want := timeline.ResultCancelled
		if holder == nil {
			want = timeline.ResultNotFound
		} else if holder.cancelled {
			want = timeline.ResultAlreadyCancelled
		}
		if got.Result != want || (holder != nil && !holder.mayBeAt(got.Position)) {
			c.w.violated("invariant 13: the cancel of %+v as %s of %q was answered %+v", holder, c.id(), key, got)
		}
		if holder != nil {
			holder.cancelled = true
		}
	})
}

func (c *tenants) cancelAndEnqueue(key string, job *tenantJob) {
	t := &wanted{client: tenantsClient, ownChecks: true}
	t.items = []timeline.Item{
		{Partition: c.partition, Cancel: new(c.ref(key)), IfPending: true, IfUnfinished: true},
		{Partition: c.partition, Publish: new(c.event(key, job))},
	}
	t.done = func(_ base.Timestamp, err error) {
		if err == nil {
			c.jobs[key] = job
		}
		if kind := fault.KindOf(err); kind == fault.ItemRefused || kind == fault.Invalid {
			c.w.violated("a transaction cannot cancel and enqueue %s of %q: %v", c.id(), key, err)
		}
		c.over(err)
	}
	c.w.commit(t)
}
