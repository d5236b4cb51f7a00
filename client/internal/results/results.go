// Package results lets the callers that wait for the ends of jobs share a few long polls. It
// decides which jobs go into which poll, and knows nothing of connections and retries.
//
// An open poll cannot take on more jobs, so new callers open another one. Beyond a limit, they wait
// for a moment, and are then merged with the polls of about their own number. As in size-tiered
// compaction, each of n jobs is therefore resent O(log n) times.
package results

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

const (
	// maxPollSize is the cluster's limit on the jobs of a request.
	maxPollSize = 1000
	// A poll with fewer unanswered jobs than smallPollSize may be merged.
	smallPollSize = maxPollSize / 2
	// With maxSmallPolls of those open, new callers wait until one ends, or for mergeDelay.
	maxSmallPolls = 8
	mergeDelay    = 20 * time.Millisecond
)

// Group names a consumer group.
type Group struct{ Topic, Name string }

// PollFunc makes one long poll, and passes the record of each job that ends to `deliver`. The
// record's index must refer to `events`. An error fails the other jobs; otherwise they are polled
// again.
type PollFunc func(ctx context.Context, g Group, events []*almanacv1.EventRef, deliver func(*almanacv1.JobRecord)) error

// Poller holds the polls of a client.
type Poller struct {
	send PollFunc

	mu     sync.Mutex // also protects all groups, polls and waiters
	groups map[Group]*group
}

type group struct {
	name       Group
	callers    int
	queue      waiterSet // those that are in no poll
	polls      []*poll
	mergeTimer *time.Timer // runs while the queue waits; nil otherwise
}

type poll struct {
	unanswered waiterSet
	cancel     context.CancelFunc
}

type waiterSet map[*waiter]bool

type waiter struct {
	event  *almanacv1.EventRef
	poll   *poll         // nil while it is queued
	done   chan struct{} // closed when one of the next two fields is set
	record *almanacv1.JobRecord
	err    error
}

// NewPoller returns a Poller that has no goroutine while no caller waits.
func NewPoller(send PollFunc) *Poller { return &Poller{send: send, groups: map[Group]*group{}} }

// Wait returns the record of a job that has ended, the error of a poll that has included the job,
// or the error of ctx.
func (r *Poller) Wait(ctx context.Context, name Group, event *almanacv1.EventRef) (*almanacv1.JobRecord, error) {
	w := &waiter{event: event, done: make(chan struct{})}
	g := r.join(name, w)
	defer r.leave(g, w)
	select {
	case <-w.done:
		return w.record, w.err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (r *Poller) join(name Group, w *waiter) *group {
	r.mu.Lock()
	defer r.mu.Unlock()
	g := r.groups[name]
	if g == nil {
		g = &group{name: name, queue: waiterSet{}}
		r.groups[name] = g
	}
	g.callers++
	g.queue[w] = true
	r.dispatch(g)
	return g
}

func (r *Poller) leave(g *group, w *waiter) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(g.queue, w)
	if p := w.poll; p != nil {
		delete(p.unanswered, w)
		if len(p.unanswered) == 0 {
			p.cancel()
		}
	}
	g.callers--
	if g.callers == 0 {
		delete(r.groups, g.name)
	}
}

// dispatch polls for the queued waiters now, or after mergeDelay. The caller must hold r.mu.
func (r *Poller) dispatch(g *group) {
	if len(g.smallPolls()) < maxSmallPolls {
		r.flush(g)
	} else if len(g.queue) > 0 && g.mergeTimer == nil {
		g.mergeTimer = time.AfterFunc(mergeDelay, func() { r.merge(g) })
	}
}

func (g *group) smallPolls() (small []*poll) {
	for _, p := range g.polls {
		if len(p.unanswered) < smallPollSize {
			small = append(small, p)
		}
	}
	return small
}

// merge polls for the queued waiters, together with those of the polls that are not much larger.
func (r *Poller) merge(g *group) {
	r.mu.Lock()
	defer r.mu.Unlock()
	small := g.smallPolls()
	slices.SortFunc(small, func(a, b *poll) int { return len(a.unanswered) - len(b.unanswered) })
	for _, p := range small {
		if len(p.unanswered) > 2*len(g.queue) {
			break
		}
		g.requeue(p)
	}
	r.flush(g)
}

// flush opens polls for all queued waiters. The caller must hold r.mu.
func (r *Poller) flush(g *group) {
	if g.mergeTimer != nil {
		g.mergeTimer.Stop()
		g.mergeTimer = nil
	}
	for waiters := range slices.Chunk(slices.Collect(maps.Keys(g.queue)), maxPollSize) {
		ctx, cancel := context.WithCancel(context.Background())
		p := &poll{unanswered: waiterSet{}, cancel: cancel}
		for _, w := range waiters {
			w.poll = p
			p.unanswered[w] = true
		}
		g.polls = append(g.polls, p)
		go r.run(ctx, g, p, waiters)
	}
	g.queue = waiterSet{}
}

// run makes a poll, and then polls again for its unanswered waiters.
func (r *Poller) run(ctx context.Context, g *group, p *poll, waiters []*waiter) {
	events := make([]*almanacv1.EventRef, len(waiters))
	for i, w := range waiters {
		events[i] = w.event
	}
	err := r.send(ctx, g.name, events, func(record *almanacv1.JobRecord) {
		r.mu.Lock()
		defer r.mu.Unlock()
		p.answer(waiters[record.Index], record, nil)
	})

	r.mu.Lock()
	defer r.mu.Unlock()
	if err != nil {
		for w := range p.unanswered {
			p.answer(w, nil, err)
		}
	}
	g.requeue(p)
	r.dispatch(g)
}

// answer ignores a waiter that has left, or has moved to another poll.
func (p *poll) answer(w *waiter, record *almanacv1.JobRecord, err error) {
	if p.unanswered[w] {
		delete(p.unanswered, w)
		w.record, w.err = record, err
		close(w.done)
	}
}

// requeue ends a poll, and returns its unanswered waiters to the queue.
func (g *group) requeue(p *poll) {
	p.cancel()
	g.polls = slices.DeleteFunc(g.polls, func(o *poll) bool { return o == p })
	for w := range p.unanswered {
		w.poll = nil
		g.queue[w] = true
	}
	p.unanswered = nil
}
