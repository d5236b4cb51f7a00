package replica

import (
	"container/list"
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
	// AwaitPeriod is the longest time for which a leader holds an AwaitJobs request, or keeps a
	// watch without one.
	AwaitPeriod = 2 * time.Second
	// maxAwaitedJobs bounds a leader's memory. Further requests only wait for their period to end.
	maxAwaitedJobs = 100_000
)

// AwaitJobs asks a range's leader to respond once some jobs may have ended. That is only a hint,
// after which the sender reads those jobs. See "Waiting for results" in timeline/RECORDS.md.
type AwaitJobs struct {
	Request wire.WatchJobs
	Until   clock.Mono                  // deadline; 0 means none
	Done    func(wire.EndedJobs, error) // called on the replica's worker goroutine; must not block
}

// Reject implements Item.
func (a *AwaitJobs) Reject(cause error) { a.Done(wire.EndedJobs{}, cause) }

// Deadline implements Item.
func (a *AwaitJobs) Deadline() clock.Mono { return a.Until }

func (a *AwaitJobs) deliver(r *Replica, now clock.Mono) {
	l := r.leaderFor(a)
	if l == nil {
		return
	}
	q := &a.Request
	if l.events == nil || q.From >= q.To || !r.state.Descriptor.Span.Contains(q.Span()) {
		a.Reject(fault.New(fault.WrongRange, "range %d does not hold the awaited jobs", r.id).OnRange(r.id))
		return
	}
	// A job may have ended since the sender's last read.
	settled, err := timeline.SettledJobs(r.opts.Engine, q.Topic, q.Group, q.Jobs)
	if err != nil {
		a.Reject(err)
		return
	}
	l.awaited.serve(now, a, settled)
}

// jobWatch collects the ends of the jobs that one caller awaits.
type jobWatch struct {
	id      uint64 // 0 if the first response closes the watch
	group   base.GroupID
	jobs    []timeline.JobRef
	ended   []uint32   // indexes in jobs; they are kept because a response can be lost
	request *AwaitJobs // nil between two requests
	until   clock.Mono // when the request gets an empty response; without one, the watch closes
	place   *list.Element
}

// watchedJob is one job of a watch.
type watchedJob struct {
	watch *jobWatch
	index uint32
}

// awaitedJobs is the duty that responds to AwaitJobs requests.
type awaitedJobs struct {
	queue list.List // all watches, by deadline
	byID  map[uint64]*jobWatch
	byJob map[timeline.JobRef][]watchedJob // without the ended jobs
	jobs  int                              // the number of jobs in all watches
}

// serve responds to a request or holds it. `settled` has the sorted indexes of its ended jobs.
func (x *awaitedJobs) serve(now clock.Mono, a *AwaitJobs, settled []int) {
	w := x.byID[a.Request.ID]
	switch {
	case w == nil && len(a.Request.Jobs) == 0: // The watch has expired, or another leader had it.
		a.Done(wire.EndedJobs{}, nil)
		return
	case w == nil:
		w = x.open(&a.Request, settled)
	case w.request != nil: // The sender has retried.
		w.request.Done(wire.EndedJobs{}, nil)
	}
	w.request = a
	x.renew(now, w)
	if len(w.unseen()) > 0 {
		x.respond(now, w)
	}
}

func (x *awaitedJobs) open(q *wire.WatchJobs, settled []int) *jobWatch {
	if x.byJob == nil {
		x.byID = make(map[uint64]*jobWatch)
		x.byJob = make(map[timeline.JobRef][]watchedJob)
	}
	w := &jobWatch{group: q.Group}
	w.place = x.queue.PushBack(w)
	if x.jobs >= maxAwaitedJobs {
		return w
	}
	w.id, w.jobs = q.ID, q.Jobs
	if w.id != 0 {
		x.byID[w.id] = w
	}
	x.jobs += len(w.jobs)
	for i, job := range w.jobs {
		if _, ended := slices.BinarySearch(settled, i); ended {
			w.ended = append(w.ended, uint32(i))
		} else {
			x.byJob[job] = append(x.byJob[job], watchedJob{w, uint32(i)})
		}
	}
	return w
}

func (x *awaitedJobs) renew(now clock.Mono, w *jobWatch) {
	w.until = now.Add(AwaitPeriod)
	x.queue.MoveToBack(w.place)
}

// unseen returns the ends that the sender of the current request has not received.
func (w *jobWatch) unseen() []uint32 {
	return w.ended[min(w.request.Request.Seen, uint32(len(w.ended))):]
}

// respond responds to the watch's current request.
func (x *awaitedJobs) respond(now clock.Mono, w *jobWatch) {
	open := w.id != 0 && len(w.ended) < len(w.jobs)
	w.request.Done(wire.EndedJobs{Indexes: w.unseen(), Open: open}, nil)
	w.request = nil
	if open {
		x.renew(now, w)
	} else {
		x.close(w)
	}
}

func (x *awaitedJobs) close(w *jobWatch) {
	for _, job := range w.jobs {
		x.unwatch(job, func(j watchedJob) bool { return j.watch == w })
	}
	x.jobs -= len(w.jobs)
	delete(x.byID, w.id)
	x.queue.Remove(w.place)
}

func (x *awaitedJobs) unwatch(job timeline.JobRef, selected func(watchedJob) bool) {
	if rest := slices.DeleteFunc(x.byJob[job], selected); len(rest) > 0 {
		x.byJob[job] = rest
	} else {
		delete(x.byJob, job)
	}
}

// closeAll sends all callers back to read their jobs, which finds them their new leader.
func (x *awaitedJobs) closeAll() {
	for e := x.queue.Front(); e != nil; e = e.Next() {
		if w := e.Value.(*jobWatch); w.request != nil {
			w.request.Done(wire.EndedJobs{}, nil)
		}
	}
	*x = awaitedJobs{}
}

// end records the end of a job, and returns its watches. The group 0 stands for all groups.
func (x *awaitedJobs) end(p base.PartitionID, group base.GroupID, pos base.Position) (watches []*jobWatch) {
	job := timeline.JobRef{Partition: p.Partition, Ref: timeline.Ref{Position: pos}}
	inGroup := func(j watchedJob) bool { return group == 0 || j.watch.group == group }
	for _, j := range x.byJob[job] {
		if inGroup(j) {
			j.watch.ended = append(j.watch.ended, j.index)
			watches = append(watches, j.watch)
		}
	}
	x.unwatch(job, inGroup)
	return watches
}

// next implements duty.
func (x *awaitedJobs) next(clock.Mono) clock.Mono {
	if x.queue.Len() == 0 {
		return 0
	}
	return x.queue.Front().Value.(*jobWatch).until
}

// run implements duty.
func (x *awaitedJobs) run(now clock.Mono) {
	for x.queue.Len() > 0 {
		switch w := x.queue.Front().Value.(*jobWatch); {
		case w.until > now:
			return
		case w.request != nil:
			x.respond(now, w)
		default:
			x.close(w)
		}
	}
	*x = awaitedJobs{} // Maps never shrink.
}

// applied implements duty.
func (x *awaitedJobs) applied(now clock.Mono, fx *command.Effects) {
	if x.jobs == 0 {
		return
	}
	var watches []*jobWatch
	for i := range fx.Groups {
		for _, pos := range fx.Groups[i].Settled {
			watches = append(watches, x.end(fx.Groups[i].Partition, fx.Groups[i].Group, pos)...)
		}
	}
	for _, c := range fx.Cancelled {
		for _, change := range c.Changes {
			if change.Result != timeline.ResultCancelling {
				watches = append(watches, x.end(c.Partition, 0, change.Position)...)
			}
		}
	}
	for _, w := range watches {
		if w.request != nil {
			x.respond(now, w)
		}
	}
}
