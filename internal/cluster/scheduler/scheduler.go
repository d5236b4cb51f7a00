// Package scheduler runs a node's replicas on a fixed pool of workers, and group-commits their log
// writes. Each worker is an event loop that owns a set of replicas. In one iteration, it:
//  1. delivers the items in its mailbox, and fires timers;
//  2. collects the replicas' log writes and messages;
//  3. sends the messages that do not depend on those writes;
//  4. submits the writes to the node's committer as one batch, called a save;
//  5. lets the replicas apply committed entries.
//
// The committer writes the batches of all workers in order, with one fsync for all that are queued.
// It then sends the messages that had to wait, and notifies the workers. Iterations and commits are
// ordinary deterministic functions, so the simulator can run the same code. The package knows
// replicas only through the Replica interface.
package scheduler

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"runtime/debug"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Item is a mailbox item for the replica of a range. If the worker cannot deliver the item, it
// calls Reject. Reject must tell the sender that the item had no effect.
type Item interface{ Reject(cause error) }

// Replica is the interface through which a worker runs the replica of a range. Only the worker that
// owns the replica calls these methods. The package comment describes the order of the calls.
type Replica interface {
	Range() base.RangeID
	// Deliver handles an item from the worker's mailbox. It reports whether the replica has work to
	// do in the current iteration of the worker loop.
	Deliver(now clock.Mono, item Item) bool
	// Tick is called once per tick interval, or less often while the replica is quiescent. Missed
	// ticks are skipped. Tick reports whether the replica has work to do in the current iteration
	// of the worker loop.
	Tick(now clock.Mono) bool
	// Quiescent reports whether the replica is idle and needs only rare ticks. The worker calls it
	// after a tick. Normal ticks resume as soon as the replica receives anything.
	Quiescent() bool
	// Notify is called at the time that Wake returned, or later.
	Notify(now clock.Mono)
	// Collect adds the replica's log writes and outgoing messages to t. The worker passes the same
	// t to all replicas in one iteration of its loop.
	Collect(now clock.Mono, t *Iteration)
	// Finish applies committed entries. It returns true if another iteration should follow
	// immediately.
	Finish(now clock.Mono) bool
	// Wake returns the time at which the worker should call Notify, or 0 for never. The worker
	// calls Wake after each call of Finish, and the result replaces the previous wake-up time.
	Wake(now clock.Mono) clock.Mono
	// Saved tells the replica that a batch of its log writes is durable. The worker calls Saved
	// once for each iteration in which the replica called NotifySaved. The calls arrive in the
	// order of those iterations.
	Saved(now clock.Mono)
	// Stop makes all waiting requests fail. It is the worker's last call to the replica.
	Stop()
}

// Iteration collects the log writes and outgoing messages of a worker's replicas during one
// iteration of its loop.
type Iteration struct {
	Batch *logstore.Batch
	early outbox
	save  save
}

// MustSync makes the committer fsync the log writes in t.
func (t *Iteration) MustSync() { t.save.sync = true }

// NotifySaved asks the worker to call r.Saved once the log writes in t are durable. If those writes
// need no fsync, the worker waits only until all earlier writes are durable.
func (t *Iteration) NotifySaved(r Replica) { t.save.notify = append(t.save.notify, r) }

// SendEarly queues a message that the worker can send without waiting for the log writes in t.
func (t *Iteration) SendEarly(out *replication.Outgoing) { t.early.add(out) }

// SendLate queues a message that the worker must not send until the log writes in t have completed.
func (t *Iteration) SendLate(out *replication.Outgoing) { t.save.late.add(out) }

// outbox groups messages by link. Links are listed in the order of their first message.
type outbox struct {
	links []link
	msgs  [][]wire.Message
}

// link is one of the connections to a node.
type link struct {
	node  base.NodeID
	class transport.Class
}

func (o *outbox) add(out *replication.Outgoing) {
	to := link{out.Node, transport.ClassReplication}
	if out.Urgent {
		to.class = transport.ClassControl
	}
	i := slices.Index(o.links, to)
	if i < 0 {
		i = len(o.links)
		o.links = append(o.links, to)
		o.msgs = append(o.msgs, nil)
	}
	o.msgs[i] = append(o.msgs[i], wire.Message{Replication: &out.Message})
}

func (o *outbox) size() (n int) {
	for _, msgs := range o.msgs {
		n += len(msgs)
	}
	return n
}

func (o *outbox) flush(tr transport.Transport) {
	for i, to := range o.links {
		tr.Send(to.node, to.class, o.msgs[i]...)
	}
	o.links, o.msgs = o.links[:0], o.msgs[:0]
}

// Options are the settings of a worker.
type Options struct {
	Clock     clock.Clock
	Tick      time.Duration
	Log       *logstore.Store
	Committer *Committer // shared by all workers of the node
	Transport transport.Transport
	Mailbox   int // capacity in items; default 65,536
	// Fatal is called once if a replica panics. The worker then runs no more iterations, and the
	// node must stop.
	Fatal func(error)
}

// Worker is an event loop that owns and runs a set of replicas. An iteration involves only the
// replicas that have work to do, so idle replicas cost nothing. Work comes from mailbox items,
// ticks, wake-ups and completed log writes.
type Worker struct {
	opts        Options
	box         *mailbox
	members     map[base.RangeID]*member
	timers      *clock.Wheel[timer]
	active      []*member // the replicas that have work in the current iteration of the worker loop
	spare       []*member
	iteration   Iteration
	now         clock.Mono   // the time of the latest iteration
	begun       uint64       // number of log writes submitted to the committer
	ended       uint64       // number of log writes that the committer has completed
	saveWaiters []saveWaiter // callbacks registered by AfterSaves, oldest first
	running     base.RangeID // the range whose replica is being called, or 0; for panic reports
	failed      bool
	done        chan struct{}
}

// NewWorker returns a worker that has no replicas yet. To run it, call Run once or Iterate
// repeatedly.
func NewWorker(o Options) *Worker {
	return &Worker{
		opts:    o,
		box:     newMailbox(cmp.Or(o.Mailbox, 65536)),
		members: make(map[base.RangeID]*member),
		timers:  clock.NewWheel[timer](timerGrain, o.Clock.Mono()),
		done:    make(chan struct{}),
	}
}

// NotHosted returns the error for a request to a range without a replica on this node.
func NotHosted(r base.RangeID) *fault.Error {
	return fault.New(fault.RangeNotFound, "this node holds no replica of range %d", r).OnRange(r)
}

// Post queues an item for the replica of a range. It returns false if the mailbox is full. If the
// worker does not own the range, the worker rejects the item later.
func (w *Worker) Post(r base.RangeID, item Item) bool {
	return w.box.post(mail{rng: r, item: item})
}

// Respond posts a response to a replica that has sent a request. It does so even if the mailbox is
// full, because the replica would wait indefinitely for a dropped response. Responses cannot pile
// up, because each replica limits its own outstanding requests.
func (w *Worker) Respond(r base.RangeID, item Item) bool {
	return w.box.post(mail{rng: r, item: item, isResponse: true})
}

// Do runs f in the next iteration of the worker loop. The worker runs f before it handles any item
// that is posted after this call. Do returns false if the worker is closed.
func (w *Worker) Do(f func(*Worker)) bool { return w.box.post(mail{run: f}) }

// Add gives the worker a replica. It must run on the worker's goroutine, so call it through
// Worker.Do.
func (w *Worker) Add(r Replica) {
	m := &member{Replica: r, phase: w.nextPhase()}
	w.members[r.Range()] = m
	w.setTick(m, w.opts.Clock.Mono())
	w.activate(m)
}

// Remove stops the replica of a range and removes it. It must run on the worker's goroutine, so
// call it through Worker.Do.
func (w *Worker) Remove(id base.RangeID) {
	m, ok := w.members[id]
	if !ok {
		return
	}
	delete(w.members, id)
	w.timers.Cancel(m.tick)
	w.timers.Cancel(m.wake)
	if m.active {
		w.active = slices.DeleteFunc(w.active, func(a *member) bool { return a == m })
	}
	m.Stop()
}

// saveWaiter is a callback registered by AfterSaves.
type saveWaiter struct {
	after uint64 // f runs once the counter Worker.ended reaches this value
	f     func(error)
}

// AfterSaves schedules f to run once all log writes submitted so far have completed and are visible
// to readers. The worker calls f once, on its own goroutine, and passes an error if one of the
// writes failed. Call AfterSaves through Worker.Do.
func (w *Worker) AfterSaves(f func(error)) {
	w.saveWaiters = append(w.saveWaiters, saveWaiter{w.begun, f})
	w.runSaveWaiters()
}

func (w *Worker) runSaveWaiters() {
	for len(w.saveWaiters) > 0 && w.saveWaiters[0].after <= w.ended {
		f := w.saveWaiters[0].f
		w.saveWaiters = w.saveWaiters[1:]
		f(nil)
	}
}

// activate makes a replica take part in the current iteration of the worker loop. If that iteration
// is already finishing, the replica takes part in the next iteration instead.
func (w *Worker) activate(m *member) {
	if !m.active {
		m.active = true
		w.active = append(w.active, m)
	}
}

// Iterate runs one iteration of the worker loop, and reports whether another should follow
// immediately.
func (w *Worker) Iterate() bool {
	if w.failed {
		return false
	}
	mails := w.box.drain()
	// Read the clock only after draining the mailbox, so that all drained requests arrived before
	// the time `now`. A lease that is valid at `now` then proves that the lease still held after
	// each request arrived (T1, K4).
	//
	// No two iterations have the same time, even if the clock is coarse or has been stopped.
	// Otherwise a round of an earlier iteration could confirm a request that arrived after it.
	now := max(w.opts.Clock.Mono(), w.now+1)
	w.now = now
	for _, m := range mails {
		if w.failed {
			w.drainMail(m)
		} else if m.saved != nil {
			w.saved(now, m.saved)
		} else if m.run != nil {
			m.run(w)
		} else if r, ok := w.members[m.rng]; ok {
			w.running = m.rng
			w.resumeTicks(r, now)
			if r.Deliver(now, m.item) {
				w.activate(r)
			}
			w.running = 0
		} else {
			m.item.Reject(NotHosted(m.rng))
		}
	}
	clear(mails) // the mailbox reuses the slice, which would keep a whole burst of items in memory
	if w.failed {
		return false
	}
	w.fireTimers(now)
	if len(w.active) == 0 {
		return w.box.pending()
	}
	w.iteration.Batch = w.opts.Log.NewBatch()
	for _, r := range w.active {
		w.running = r.Range()
		r.Collect(now, &w.iteration)
	}
	w.running = 0
	w.iteration.early.flush(w.opts.Transport)
	w.submit()
	return w.finish(now)
}

// submit passes the log writes of the worker's current iteration to the committer.
func (w *Worker) submit() {
	t := &w.iteration
	s := t.save
	t.save = save{}
	if t.Batch.Empty() && len(s.notify) == 0 && len(s.late.links) == 0 {
		t.Batch.Close()
		return
	}
	t.Batch.Finalize()
	s.worker, s.batch = w, t.Batch
	w.begun++
	w.opts.Committer.submit(&s)
}

// saved handles a batch of log writes that the committer has completed. It notifies the replicas
// that were waiting for those writes to become durable.
func (w *Worker) saved(now clock.Mono, s *save) {
	if s.err != nil {
		w.failed = true // the committer has already reported the error
		return
	}
	s.batch.Publish()
	for _, r := range s.notify {
		if m := w.members[r.Range()]; m != nil && m.Replica == r {
			w.running = r.Range()
			w.resumeTicks(m, now)
			r.Saved(now)
			w.running = 0
			w.activate(m)
		}
	}
	w.ended++
	w.runSaveWaiters()
}

// iterateRecovering runs one iteration of the worker loop and recovers from panics. A replica
// panics if it cannot continue, for example because it cannot read its log. At that point, the
// worker's other replicas may have done only part of their work. The worker therefore discards all
// log writes and messages of the iteration, and the node stops. The simulator calls Iterate
// directly, so it sees the panic.
func (w *Worker) iterateRecovering() (again bool) {
	defer func() {
		if cause := recover(); cause != nil {
			again = false
			w.panicked(cause)
		}
	}()
	return w.Iterate()
}

// panicked marks the worker as failed and reports the panic as a fatal error.
func (w *Worker) panicked(cause any) {
	if w.iteration.Batch != nil && !w.iteration.Batch.IsFinalized() {
		w.iteration.Batch.Close()
	}
	where := "a worker"
	if w.running != 0 {
		where = fmt.Sprintf("range %d", w.running)
	}
	err := fault.New(fault.Internal, "%s panicked: %v", where, cause).OnRange(w.running)
	if f, ok := cause.(error); ok && fault.KindOf(f) == fault.Corrupt {
		err.Kind = fault.Corrupt // report disk corruption as such, not as a bug
	}
	err.Cause = fmt.Errorf("\n%s", debug.Stack())
	w.failed = true
	w.opts.Fatal(err)
}

func (w *Worker) finish(now clock.Mono) bool {
	active := w.active
	w.active, w.spare = w.spare[:0], active
	for _, m := range active {
		m.active = false
	}
	for _, m := range active {
		w.running = m.Range()
		if m.Finish(now) {
			w.activate(m)
		}
		w.setWake(m, m.Wake(now))
	}
	w.running = 0
	return len(w.active) > 0 || w.box.pending()
}

// NextWake returns the time at which the worker must run its next iteration, unless mail arrives
// sooner.
func (w *Worker) NextWake() clock.Mono {
	if at, ok := w.timers.NextDeadline(); ok {
		return at
	}
	return math.MaxInt64
}

// Pending reports whether the mailbox contains items. The simulator uses it.
func (w *Worker) Pending() bool { return w.box.pending() }

// Watch is a watchdog for a worker that hangs in the state store. Call it periodically from another
// goroutine. It returns for how long the worker has left its mail unread. If that reaches the
// limit, the worker counts as blocked until it reads its mail again.
func (w *Worker) Watch(now clock.Mono, limit time.Duration) time.Duration {
	return w.box.watch(now, limit)
}

// Blocked reports whether Watch has found the worker blocked. It is safe for concurrent use.
func (w *Worker) Blocked() bool { return w.box.blocked.Load() }

// Failed reports whether the log store has failed or a replica has panicked. The worker then runs
// no more iterations.
func (w *Worker) Failed() bool { return w.failed }

// Run runs iterations until Close is called. The goroutine that calls it owns the worker's
// replicas.
func (w *Worker) Run() {
	defer close(w.done)
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		if w.iterateRecovering() {
			continue
		}
		w.box.mu.Lock()
		closed := w.box.closed
		w.box.mu.Unlock()
		if closed || w.failed {
			w.stopAll()
			return
		}
		timer.Reset(max(0, w.NextWake().Sub(w.opts.Clock.Mono())))
		select {
		case <-w.box.signal:
		case <-timer.C:
		}
	}
}

// stopAll rejects the items left in the mailbox, and then stops the replicas.
func (w *Worker) stopAll() {
	w.box.close()
	for _, m := range w.box.drain() {
		w.drainMail(m)
	}
	for _, id := range slices.Sorted(maps.Keys(w.members)) {
		w.stop(id)
	}
	for _, s := range w.saveWaiters {
		s.f(fault.New(fault.Stopped, "the worker stopped before its pending log writes were saved"))
	}
}

// drainMail handles mail that arrives after the worker has failed or closed. It still runs
// functions that were passed to Do, but rejects items for replicas.
func (w *Worker) drainMail(m mail) {
	if m.run != nil {
		m.run(w)
	} else if m.saved == nil {
		m.item.Reject(NotHosted(m.rng))
	}
}

// stop stops a replica. It recovers from panics, because a replica that has already panicked may
// panic again while stopping.
func (w *Worker) stop(id base.RangeID) {
	defer func() {
		if cause := recover(); cause != nil && !w.failed {
			w.running = id
			w.panicked(cause)
		}
	}()
	w.Remove(id)
}

// Close stops the worker after its current iteration, and waits until Run has returned.
func (w *Worker) Close() {
	w.box.close()
	<-w.done
}
