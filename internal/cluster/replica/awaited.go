package replica

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const (
	// AwaitPeriod is the longest time for which a leader holds an AwaitJobs request.
	AwaitPeriod = 2 * time.Second
	// maxAwaitedJobs bounds a leader's memory. Further requests only wait for their period to end.
	maxAwaitedJobs = 100_000
)

// AwaitJobs asks a range's leader to respond once one of some jobs may have ended. That is only a
// hint, after which the sender reads the jobs. A missed end therefore costs at most AwaitPeriod.
type AwaitJobs struct {
	Request wire.EventRead // its Records name the jobs by position
	Until   clock.Mono     // deadline; 0 means none
	Done    func(error)    // called on the replica's worker goroutine; must not block
}

// Reject implements Item.
func (a *AwaitJobs) Reject(cause error) { a.Done(cause) }

// Deadline implements Item.
func (a *AwaitJobs) Deadline() clock.Mono { return a.Until }

func (a *AwaitJobs) deliver(r *Replica, now clock.Mono) {
	l := r.leaderFor(a)
	if l == nil {
		return
	}
	q := &a.Request
	if l.events == nil || q.Records == nil || q.From >= q.To || !r.state.Descriptor.Span.Contains(q.Span()) {
		a.Reject(fault.New(fault.WrongRange, "range %d does not hold the awaited jobs", r.id).OnRange(r.id))
		return
	}
	// A job may have ended since the sender's last read.
	if settled, err := timeline.AnySettled(r.opts.Engine, q.Topic, q.Records); settled || err != nil {
		a.Done(err)
		return
	}
	l.awaited.add(&jobWaiter{jobs: q.Records.Jobs, group: q.Records.Group, until: now.Add(AwaitPeriod), done: a.Done})
}

type jobWaiter struct {
	jobs  []timeline.JobRef
	group base.GroupID
	until clock.Mono
	done  func(error) // nil once it has been called
}

// awaitedJobs is the duty that responds to AwaitJobs requests.
type awaitedJobs struct {
	queue []*jobWaiter // by deadline
	byJob map[timeline.JobRef][]*jobWaiter
	jobs  int // the total length of the lists in byJob
}

func (x *awaitedJobs) add(w *jobWaiter) {
	x.queue = append(x.queue, w)
	if x.jobs >= maxAwaitedJobs {
		w.jobs = nil
	}
	if x.byJob == nil {
		x.byJob = make(map[timeline.JobRef][]*jobWaiter)
	}
	x.jobs += len(w.jobs)
	for _, job := range w.jobs {
		x.byJob[job] = append(x.byJob[job], w)
	}
}

func (x *awaitedJobs) respond(w *jobWaiter) {
	if w.done == nil {
		return
	}
	for _, job := range w.jobs {
		x.byJob[job] = slices.DeleteFunc(x.byJob[job], func(other *jobWaiter) bool { return other == w })
		if len(x.byJob[job]) == 0 {
			delete(x.byJob, job)
		}
	}
	x.jobs -= len(w.jobs)
	w.done(nil)
	w.jobs, w.done = nil, nil
}

// respondToAll sends all waiters back to read their jobs, which finds them their new leader.
func (x *awaitedJobs) respondToAll() {
	for _, w := range x.queue {
		x.respond(w)
	}
	*x = awaitedJobs{}
}

// wake responds to the waiters of one job. The group 0 stands for all groups.
func (x *awaitedJobs) wake(p base.PartitionID, group base.GroupID, pos base.Position) {
	job := timeline.JobRef{Partition: p.Partition, Ref: timeline.Ref{Position: pos}}
	for _, w := range slices.Clone(x.byJob[job]) {
		if group == 0 || w.group == group {
			x.respond(w)
		}
	}
}

// next implements duty.
func (x *awaitedJobs) next(clock.Mono) clock.Mono {
	if len(x.queue) == 0 {
		return 0
	}
	return x.queue[0].until
}

// run implements duty.
func (x *awaitedJobs) run(now clock.Mono) {
	for len(x.queue) > 0 && x.queue[0].until <= now {
		x.respond(x.queue[0])
		x.queue = x.queue[1:]
	}
	if len(x.queue) == 0 {
		*x = awaitedJobs{}
	}
}

// applied implements duty.
func (x *awaitedJobs) applied(_ clock.Mono, fx *command.Effects) {
	if x.jobs == 0 {
		return
	}
	for i := range fx.Groups {
		for _, pos := range fx.Groups[i].Settled {
			x.wake(fx.Groups[i].Partition, fx.Groups[i].Group, pos)
		}
	}
	for _, c := range fx.Cancelled {
		for _, change := range c.Changes {
			x.wake(c.Partition, 0, change.Position)
		}
	}
}
