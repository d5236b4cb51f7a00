// Package scheduler runs replicas. It has a fixed number of workers, and each owns replicas by
// range id. In a turn, a worker empties its mailbox, runs the state machines, sends messages that
// need not wait for a save, gives the data to save to the node's committer, and lets replicas apply
// committed entries. The committer writes the batches of all workers in order, with one sync for
// all that wait. Then it sends the messages that had to wait, and tells the workers. Turns and
// commits are plain functions of their inputs, so a simulator can call the same code. The package
// does not know what a replica does in its turn.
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

// Item is mail for the replica of a range. If its sender waits for an answer, Refuse tells it
// that nothing was done.
type Item interface{ Reject(cause error) }

// Replica is the replica of a range, as its worker uses it. Only the worker that owns it calls
// its methods, in the order of a turn.
type Replica interface {
	Range() base.RangeID
	// Deliver handles an item from the mailbox. It returns whether the replica has something to do
	// in the turn.
	Deliver(now clock.Mono, item Item) bool
	// Tick is called once per tick interval, or less often while the replica rests. Missed ticks
	// are not repeated. It returns the same as Deliver.
	Tick(now clock.Mono) bool
	// Quiescent says, after a tick, whether the replica needs no other one for long, unless it gets
	// something meanwhile.
	Quiescent() bool
	// Notify is called at the time that Wake returned, or later.
	Notify(now clock.Mono)
	// Collect adds to the turn what the replica wants to save and to send.
	Collect(now clock.Mono, t *Iteration)
	// Finish applies committed entries. It returns true if another turn should follow at once.
	Finish(now clock.Mono) bool
	// Wake returns when to call Poke, or 0 for never. It is called after Finish, and its answer
	// holds until the replica takes part in another turn.
	Wake(now clock.Mono) clock.Mono
	// Saved is called in a later turn, when the data of a turn with NotifySaved is durable. There
	// is one call for each such turn, in their order.
	Saved(now clock.Mono)
	// Stop answers all waiting requests. The replica gets no more calls.
	Stop()
}

// Iteration collects what the residents of a worker want to save and to send in a turn.
type Iteration struct {
	Batch *logstore.Batch
	early outbox
	save  save
}

// MustSync requests a sync for the turn's batch.
func (t *Iteration) MustSync() { t.save.sync = true }

// NotifySaved requests a call of r.Saved when the turn's batch is durable. If the batch needs no
// sync, the call comes when all earlier ones are durable.
func (t *Iteration) NotifySaved(r Replica) { t.save.notify = append(t.save.notify, r) }

// SendEarly sends a message without waiting for the save.
func (t *Iteration) SendEarly(to base.NodeID, m *replication.Message) { t.early.add(to, m) }

// SendLate sends a message after the save.
func (t *Iteration) SendLate(to base.NodeID, m *replication.Message) { t.save.late.add(to, m) }

// outbox groups messages by node, in the order of their first message.
type outbox struct {
	nodes []base.NodeID
	msgs  [][]wire.Message
}

func (o *outbox) add(to base.NodeID, m *replication.Message) {
	i := slices.Index(o.nodes, to)
	if i < 0 {
		i = len(o.nodes)
		o.nodes = append(o.nodes, to)
		o.msgs = append(o.msgs, nil)
	}
	o.msgs[i] = append(o.msgs[i], wire.Message{Replication: m})
}

func (o *outbox) size() (n int) {
	for _, msgs := range o.msgs {
		n += len(msgs)
	}
	return n
}

func (o *outbox) flush(tr transport.Transport) {
	for i, n := range o.nodes {
		tr.Send(n, transport.ClassReplication, o.msgs[i]...)
	}
	o.nodes, o.msgs = o.nodes[:0], o.msgs[:0]
}

// Options are the settings of a worker.
type Options struct {
	Clock     clock.Clock
	Tick      time.Duration
	Log       *logstore.Store
	Committer *Committer // of the node
	Transport transport.Transport
	Mailbox   int // items; default 65,536
	// Fatal is called once if a replica panics. The worker then takes no more turns, and the
	// node must stop.
	Fatal func(error)
}

// Worker owns replicas and runs their turns. Only residents that have something to do take part
// in a turn, after mail, a tick, a wake-up, or the end of a save.
type Worker struct {
	opts        Options
	box         *mailbox
	members     map[base.RangeID]*member
	timers      *clock.Wheel[timer]
	active      []*member // take part in this turn
	spare       []*member
	iteration   Iteration
	begun       uint64       // number of saves given to the committer
	ended       uint64       // number of those that the committer has completed
	saveWaiters []saveWaiter // in order
	running     base.RangeID // range whose replica is being called; 0 if none is
	failed      bool
	done        chan struct{}
}

// NewWorker returns a worker without residents. Call Run or Turn.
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

// Post sends an item to the replica of a range. It returns false if the mailbox is full. If the
// range is not here, it refuses the item.
func (w *Worker) Post(r base.RangeID, item Item) bool {
	return w.box.post(mail{rng: r, item: item})
}

// Respond sends a replica the answer to something that it has asked for. It works even if the
// mailbox is full, because a replica limits how much it asks for and waits without a deadline.
func (w *Worker) Respond(r base.RangeID, item Item) bool {
	return w.box.post(mail{rng: r, item: item, isResponse: true})
}

// Do runs f in the worker's next turn, before items that are posted later.
func (w *Worker) Do(f func(*Worker)) bool { return w.box.post(mail{run: f}) }

// Add gives the worker a replica. Call it through Do.
func (w *Worker) Add(r Replica) {
	m := &member{Replica: r, phase: w.nextPhase()}
	w.members[r.Range()] = m
	w.setTick(m, w.opts.Clock.Mono())
	w.activate(m)
}

// Remove stops the replica of a range and removes it. Call it through Do.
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

// saveWaiter is a function that waits for saves.
type saveWaiter struct {
	after uint64 // run the function when this many saves have ended
	f     func(error)
}

// AfterSaves calls f once, in a turn, when everything is written and published that was given
// to the committer before. If that fails, f gets an error. Call it through Do.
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

// activate makes a resident take part in this turn, or in the next one if this one is at its end.
func (w *Worker) activate(m *member) {
	if !m.active {
		m.active = true
		w.active = append(w.active, m)
	}
}

// Iterate runs a turn and says whether another should follow at once.
func (w *Worker) Iterate() bool {
	if w.failed {
		return false
	}
	mails := w.box.drain()
	// Read the clock after emptying the mailbox. Then all requests of this turn arrived before
	// now, so a lease that is valid now was valid after they arrived (T1, K4).
	now := w.opts.Clock.Mono()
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

// submit gives the turn's data to the committer.
func (w *Worker) submit() {
	t := &w.iteration
	s := t.save
	t.save = save{}
	if t.Batch.Empty() && len(s.notify) == 0 && len(s.late.nodes) == 0 {
		t.Batch.Close()
		return
	}
	t.Batch.Finalize()
	s.worker, s.batch = w, t.Batch
	w.begun++
	w.opts.Committer.submit(&s)
}

// saved tells the residents of an earlier turn that its data is durable.
func (w *Worker) saved(now clock.Mono, s *save) {
	if s.err != nil {
		w.failed = true // the committer has reported the reason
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

// iterateRecovering calls Turn and handles panics. A replica panics if it cannot continue, for example
// because it cannot read its log. That ends the node, because the other replicas may have
// completed only half of their turn. So nothing of the turn is saved or sent. A simulator calls
// Turn itself and gets the panic.
func (w *Worker) iterateRecovering() (again bool) {
	defer func() {
		if cause := recover(); cause != nil {
			again = false
			w.panicked(cause)
		}
	}()
	return w.Iterate()
}

// panicked ends the worker after a panic.
func (w *Worker) panicked(cause any) {
	if w.iteration.Batch != nil && !w.iteration.Batch.FinalizedBatch() {
		w.iteration.Batch.Close()
	}
	where := "a worker"
	if w.running != 0 {
		where = fmt.Sprintf("range %d", w.running)
	}
	err := fault.New(fault.Internal, "%s can't go on: %v", where, cause).OnRange(w.running)
	if f, ok := cause.(error); ok && fault.KindOf(f) == fault.Corrupt {
		err.Kind = fault.Corrupt // a damaged disk is no mistake of the program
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

// NextWake returns when the next turn is due if no mail arrives.
func (w *Worker) NextWake() clock.Mono {
	if at, ok := w.timers.NextDeadline(); ok {
		return at
	}
	return math.MaxInt64
}

// Pending says whether mail waits for the next turn. Simulators use it.
func (w *Worker) Pending() bool { return w.box.pending() }

// Failed says whether the log store has failed or a replica has panicked. The worker then takes
// no more turns.
func (w *Worker) Failed() bool { return w.failed }

// Run takes turns until Close is called. It is the worker's goroutine and owns the residents.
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

// stopAll answers the remaining mail and then stops the replicas.
func (w *Worker) stopAll() {
	w.box.close()
	for _, m := range w.box.drain() {
		w.drainMail(m)
	}
	for _, id := range slices.Sorted(maps.Keys(w.members)) {
		w.stop(id)
	}
	for _, s := range w.saveWaiters {
		s.f(fault.New(fault.Stopped, "the worker stopped before its saves were done"))
	}
}

// drainMail answers mail that is too late for a turn.
func (w *Worker) drainMail(m mail) {
	if m.run != nil {
		m.run(w)
	} else if m.saved == nil {
		m.item.Reject(NotHosted(m.rng))
	}
}

// stop stops a replica. A replica that has panicked may panic again.
func (w *Worker) stop(id base.RangeID) {
	defer func() {
		if cause := recover(); cause != nil && !w.failed {
			w.running = id
			w.panicked(cause)
		}
	}()
	w.Remove(id)
}

// Close ends Run after the current turn and waits for that.
func (w *Worker) Close() {
	w.box.close()
	<-w.done
}
