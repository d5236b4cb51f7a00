package client

import (
	"context"
	"slices"
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// The callers that wait for the jobs of a group share long polls. A poll cannot take on more jobs,
// so new callers open another one, up to a limit. The poll that reaches the limit is a probe, which
// the server answers at once. If no other poll has ended by then, all are merged into one. A new
// caller thus waits for at most one round trip, and no poll is cancelled before it has had one.

const (
	// maxPartialPolls limits the polls of a group that have fewer than maxJobsPerRequest jobs.
	maxPartialPolls = 4
	// resultPollWait also bounds the time to notice a frozen node.
	resultPollWait = 10 * time.Second
)

// resultPolls holds the polls of a client.
type resultPolls struct {
	c      *Client
	mu     sync.Mutex // also protects all groups, polls and waiters
	groups map[groupName]*groupPolls
}

type groupPolls struct {
	name    groupName
	callers int
	queue   []*resultWaiter // those that are in no poll
	partial []*resultPoll   // the oldest first
}

type resultPoll struct {
	waiters []*resultWaiter // nil once they have returned to the queue
	probe   bool
	cancel  context.CancelFunc
}

type resultWaiter struct {
	event  *almanacv1.EventRef
	poll   *resultPoll   // the latest; nil before the first
	done   chan struct{} // closed when one of the next two fields is set
	record *almanacv1.JobRecord
	err    error
}

func (w *resultWaiter) ended() bool   { return w.record != nil || w.err != nil }
func (w *resultWaiter) waiting() bool { return !w.ended() }

func (w *resultWaiter) end(record *almanacv1.JobRecord, err error) {
	if w.waiting() {
		w.record, w.err = record, err
		close(w.done)
	}
}

// wait returns the record of a job that has ended, or the error of a poll that has included it.
func (r *resultPolls) wait(
	ctx context.Context, name groupName, event *almanacv1.EventRef,
) (*almanacv1.JobRecord, error) {
	w := &resultWaiter{event: event, done: make(chan struct{})}
	g := r.join(name, w)
	select {
	case <-w.done:
	case <-ctx.Done():
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	if w.waiting() {
		w.end(nil, fromContext(ctx.Err()))
	}
	if w.poll != nil && !slices.ContainsFunc(w.poll.waiters, (*resultWaiter).waiting) {
		w.poll.cancel()
	}
	g.callers--
	if g.callers == 0 {
		delete(r.groups, name)
	}
	return w.record, w.err
}

func (r *resultPolls) join(name groupName, w *resultWaiter) *groupPolls {
	r.mu.Lock()
	defer r.mu.Unlock()
	g := r.groups[name]
	if g == nil {
		g = &groupPolls{name: name}
		r.groups[name] = g
	}
	g.callers++
	g.queue = append(g.queue, w)
	r.dispatch(g)
	return g
}

// dispatch opens polls for the queued waiters, as far as the limit allows. The caller must hold
// r.mu.
func (r *resultPolls) dispatch(g *groupPolls) {
	g.queue = slices.DeleteFunc(g.queue, (*resultWaiter).ended)
	for len(g.queue) >= maxJobsPerRequest {
		r.open(g, &resultPoll{waiters: g.queue[:maxJobsPerRequest]})
		g.queue = g.queue[maxJobsPerRequest:]
	}
	if len(g.queue) == 0 || len(g.partial) == maxPartialPolls {
		return
	}
	p := &resultPoll{waiters: g.queue, probe: len(g.partial) == maxPartialPolls-1}
	g.queue = nil
	g.partial = append(g.partial, p)
	r.open(g, p)
}

// open sends a poll. The caller must hold r.mu.
func (r *resultPolls) open(g *groupPolls, p *resultPoll) {
	ctx, cancel := context.WithCancel(r.c.ctx)
	p.cancel = cancel
	events := make([]*almanacv1.EventRef, len(p.waiters))
	for i, w := range p.waiters {
		w.poll = p
		events[i] = w.event
	}
	wait := resultPollWait
	if p.probe {
		wait = 0
	}
	go func() {
		response, err := r.c.await(ctx, g.name, events, wait)
		r.finish(g, p, response.GetRecords(), err)
	}()
}

// finish passes on the response to a poll, and polls again for its other jobs.
func (r *resultPolls) finish(g *groupPolls, p *resultPoll, records []*almanacv1.JobRecord, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if p.waiters == nil { // It was merged.
		return
	}
	for _, record := range records {
		p.waiters[record.Index].end(record, nil)
	}
	if err != nil && !p.probe { // A probe does not wait for a group that a worker is about to create.
		for _, w := range p.waiters {
			w.end(nil, err)
		}
	}
	if othersIdle := slices.Index(g.partial, p) == maxPartialPolls-1; othersIdle {
		for g.partial[0] != p {
			g.requeue(g.partial[0])
		}
	}
	g.requeue(p)
	r.dispatch(g)
}

// requeue ends a poll, and returns its waiters to the queue.
func (g *groupPolls) requeue(p *resultPoll) {
	p.cancel()
	g.partial = slices.DeleteFunc(g.partial, func(o *resultPoll) bool { return o == p })
	g.queue = append(g.queue, p.waiters...)
	p.waiters = nil
}
