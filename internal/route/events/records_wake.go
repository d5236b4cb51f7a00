package events

import (
	"context"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// "Waking parents" in timeline/RECORDS.md explains this file.

const (
	// maxChildrenWait is the longest interval between two polls of a parent.
	maxChildrenWait = time.Minute
	// maxShortWait separates the long waits, which may use only half of the memory. They would
	// otherwise take all of it, because they release it so rarely.
	maxShortWait = maxChildrenWait / 2
	// childrenWaitBytes accounts for the goroutines and the request that wait for one Children.
	childrenWaitBytes = 64 << 10
)

// Children names jobs whose parent can continue once all of them have ended.
type Children struct {
	Topic, Group string
	Events       []Ref
}

func (c *Children) weight() int {
	contents := 0
	for i := range c.Events {
		contents += len(c.Events[i].MessageID) + len(c.Events[i].OrderingKey)
	}
	return childrenWaitBytes + timeline.Weight(contents, len(c.Events))
}

// WakeAfterChildren waits in the background until the children of any of a parent's calls have
// ended, and then ends the parent's suspension, which must have been applied. It gives up if a read
// is refused or memory is short, because the parent's next poll finds those ends too.
func (g *Gateway) WakeAfterChildren(
	suspension *timeline.RecordWrite, calls []Children, memory *admission.MemoryLimiter,
) {
	leftMS := min(suspension.Suspension.UntilMS-g.store.Timestamps().OracleTime(), maxChildrenWait.Milliseconds())
	if leftMS <= 0 || g.store.Level() < timeline.WakeLevel {
		return
	}
	if leftMS > maxShortWait.Milliseconds() && memory.Hints().HalfFull() {
		return
	}
	reserved := memory.Hints().Begin()
	for i := range calls {
		if reserved.Hold(calls[i].weight()) != nil {
			reserved.Leave()
			return
		}
	}
	w := &childrenWait{
		gateway: g, memory: memory, reserved: reserved, calls: calls, wake: suspension.Wake(),
		until: g.store.Clock().Mono().Add(time.Duration(leftMS) * time.Millisecond),
	}
	if !g.parents.start(w) {
		reserved.Leave()
	}
}

// childrenWait is the wait for the children of one suspension.
type childrenWait struct {
	gateway  *Gateway
	memory   *admission.MemoryLimiter
	reserved *admission.Call // the memory of the wait itself
	calls    []Children
	wake     timeline.RecordWrite
	until    clock.Mono
	cancel   context.CancelFunc
}

func (w *childrenWait) parent() timeline.JobAt {
	group := timeline.GroupPartition{Partition: w.wake.Partition, Group: w.wake.Group}
	return timeline.JobAt{GroupPartition: group, Position: w.wake.Event.Position}
}

func (w *childrenWait) run(ctx context.Context) {
	defer w.reserved.Leave()
	defer w.cancel()
	var waits sync.WaitGroup
	for _, children := range w.calls {
		waits.Go(func() {
			if w.awaitAll(ctx, children) {
				w.gateway.WriteRecords(ctx, []*RecordWrite{{RecordWrite: w.wake}})
				w.cancel()
			}
		})
	}
	waits.Wait()
}

// awaitAll reports whether the children have ended in time. It watches one child at a time, so an
// idle wait costs the same for any number of children and ranges.
func (w *childrenWait) awaitAll(ctx context.Context, children Children) bool {
	for _, child := range children.Events {
		q := &RecordQuery{Topic: children.Topic, Group: children.Group, Events: []Ref{child}, OnlyEnded: true}
		status := w.awaitEnd(ctx, q)
		if status == timeline.StatusCancelled {
			// The parent also waits for the child's attempt, and would only suspend again.
			q.Wait = 0
			q.AwaitAttempts = true
			status, _ = w.read(ctx, q)
		}
		if !status.Ended() {
			return false
		}
	}
	return true
}

// awaitEnd returns the status in which the query's job has ended, or 0 if it has not in time. It
// repeats a read that ends early, which happens when the job's range does not respond in time.
func (w *childrenWait) awaitEnd(ctx context.Context, q *RecordQuery) timeline.JobStatus {
	for ctx.Err() == nil {
		q.Wait = w.until.Sub(w.gateway.store.Clock().Mono())
		if q.Wait <= 0 {
			break
		}
		status, err := w.read(ctx, q)
		refused := err != nil && fault.KindOf(err) != fault.Deadline
		if status != 0 || refused {
			return status
		}
	}
	return 0
}

// read returns the status of the query's job, or 0 if the read has not returned it.
func (w *childrenWait) read(ctx context.Context, q *RecordQuery) (timeline.JobStatus, error) {
	result := w.memory.Begin()
	defer result.Leave()
	found, err := w.gateway.ReadRecords(admission.With(ctx, result), q)
	if err != nil || len(found.List) == 0 {
		return 0, err
	}
	return found.List[0].Status, nil
}

// waitingParents has the latest childrenWait of each parent. It is safe for concurrent use.
type waitingParents struct {
	mu      sync.Mutex
	waits   map[timeline.JobAt]*childrenWait // nil once closed
	running sync.WaitGroup
}

// start runs a wait, and cancels that of the parent's previous suspension. A parent that gets many
// signals would otherwise accumulate waits. It returns false after close.
func (p *waitingParents) start(w *childrenWait) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.waits == nil {
		return false
	}
	if previous := p.waits[w.parent()]; previous != nil {
		previous.cancel()
	}
	ctx, cancel := context.WithCancel(context.Background())
	w.cancel = cancel
	p.waits[w.parent()] = w
	p.running.Go(func() {
		w.run(ctx)
		p.forget(w)
	})
	return true
}

func (p *waitingParents) forget(w *childrenWait) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.waits[w.parent()] == w {
		delete(p.waits, w.parent())
	}
}

// close cancels all waits, and returns once they have ended.
func (p *waitingParents) close() {
	p.mu.Lock()
	for _, w := range p.waits {
		w.cancel()
	}
	p.waits = nil
	p.mu.Unlock()
	p.running.Wait()
}
