package simtest

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const (
	// crashWindow is how long a member of a shared group must have held an event to keep it through
	// a crash.
	crashWindow = time.Second
	// crashAftermath is how long after a crash a leader may still deliver events that it cannot
	// record, because it has lost its quorum or its chain.
	crashAftermath = 2 * time.Second
	// driftMargin covers the drift of a leader's clock during a deadline, and the error of the
	// oracle's time by which the next leader computes the rest of it.
	driftMargin = 2*honestOffset + slackMS*time.Millisecond
	// returnDelay is how long a free event may take to reach another member, including its backoff.
	returnDelay = 2 * time.Second
	// These are the limits of the shared group with Config.Limited. They are too low for spare
	// permits, whose deliveries a crash may leave uncounted.
	groupSlots, groupRate = 3, 4
)

// job is a delivery to a worker.
type job struct {
	*wire.Delivery
	worker       *jobWorker
	member       *member
	holder       wire.Member
	receivedAt   clock.Mono
	takenAt      clock.Mono
	refreshedAt  clock.Mono // when the last confirmed refresh of its session was sent
	extendedAt   clock.Mono // when its first extension was confirmed
	deadline     clock.Mono // the last one that the worker can rely on
	ended        bool       // the worker has answered
	heardAtStart bool       // otherwise a real client would have discarded it
	kept         bool       // it has outlasted a leader, or a split
	mustBeAcked  bool       // see jobBook.rejected
}

func (j *job) event() eventFor { return eventFor{j.Event.MessageID, j.worker.group} }

func (j *job) String() string {
	return fmt.Sprintf("attempt %d of %s at %v", j.Attempt, j.Event.MessageID, j.worker)
}

// blocksKey reports whether no other event with the job's ordering key may run.
func (j *job) blocksKey() bool {
	return (j.worker.group == orderedGroup || j.worker.w.cfg.Keyed) && len(j.Event.OrderingKey) > 0
}

// overtakes reports whether j has the slot of a lost job's key. In a shared group, the lost job has
// freed that slot for its backoff, and must now wait for as long as j runs.
func (j *job) overtakes(lost *job) bool {
	if j.worker.group == orderedGroup || j.worker.group != lost.worker.group || !j.blocksKey() {
		return false
	}
	return j.Partition == lost.Partition && bytes.Equal(j.Event.OrderingKey, lost.Event.OrderingKey)
}

// jobBook checks that a member keeps its event (E13).
type jobBook struct {
	w           *World
	workers     []*jobWorker
	jobs        []*job              // those that were started, until their deadlines
	history     map[eventFor][]*job // all deliveries
	changed     map[string]bool     // a client has tried to cancel or move the event
	crashes     []clock.Mono
	arrivals    []clock.Mono // when the started jobs of a limited group reached their workers
	vanishedAt  clock.Mono   // when a worker last died without closing its sessions
	refreshedAt map[*member]clock.Mono
	orphans     []orphan
	reigns      [partitions]reign
	atLimit     func(*job) // see nemesis.crashAtLimit; may be nil
}

// orphan is a job of a dead stream whose event has not come back yet.
type orphan struct {
	*job
	since    clock.Mono
	released bool // the gateway has closed the sessions
}

// reign is a period in which a partition has one serving leader, in one range.
type reign struct {
	node            base.NodeID // 0 if no leader serves
	term, spanEpoch uint64
	since           clock.Mono
}

func (b *jobBook) init(w *World) {
	b.w, b.history, b.changed = w, make(map[eventFor][]*job), make(map[string]bool)
	b.refreshedAt = make(map[*member]clock.Mono)
}

// guaranteed reports whether the product promises that the job's worker still has the event.
func (b *jobBook) guaranteed(j *job) bool {
	if b.w.mono().Add(driftMargin) >= j.deadline || j.worker.dead && !j.holder.Polls() {
		return false
	}
	if b.w.cfg.Jobs == anyFaults {
		// Any other delivery of a shared group may be unrecorded, until an extension is confirmed.
		recorded := j.worker.group == orderedGroup || j.blocksKey() || j.extendedAt != 0 && !b.repeated(j)
		return recorded && (j.holder.Polls() || b.heard(j) || (j.holder.Roams() && j.heardAtStart))
	}
	// groupSlots allows no spare permits.
	if j.worker.group == orderedGroup || j.blocksKey() || b.w.cfg.Limited || isReplaceable(j.Delivery) {
		return true // The leader has recorded the delivery before sending it.
	}
	// After a crash, two deliveries can have the same number, and a nack of one ends the other.
	return !slices.ContainsFunc(b.history[j.event()], func(o *job) bool {
		return o.Attempt >= j.Attempt && b.youngAtCrash(o)
	})
}

// heard reports whether the leaders have always heard from the job's stream often enough to take
// it for alive.
func (b *jobBook) heard(j *job) bool {
	return b.w.mono().Add(driftMargin) < j.refreshedAt.Add(absentTimeout)
}

// repeated reports whether the event had another delivery before the job's first extension.
func (b *jobBook) repeated(j *job) bool {
	return slices.ContainsFunc(b.history[j.event()], func(o *job) bool { return o != j && o.receivedAt < j.extendedAt })
}

func (b *jobBook) youngAtCrash(j *job) bool {
	return slices.ContainsFunc(b.crashes, func(at clock.Mono) bool {
		return at.Add(crashAftermath) >= j.receivedAt && (j.takenAt == 0 || at < j.takenAt.Add(crashWindow))
	})
}

// received notes that an event has reached a worker's buffer.
func (b *jobBook) received(j *job) {
	for _, o := range b.history[j.event()] {
		if o.mustBeAcked && j.Generation > o.Generation {
			b.w.violated("E13: the answer to %v did not count, although it was within its deadline", o)
		}
	}
	b.history[j.event()] = append(b.history[j.event()], j)
	b.orphans = slices.DeleteFunc(b.orphans, func(o orphan) bool {
		if o.event() == j.event() {
			b.w.count.Orphans++
		}
		return o.event() == j.event() || j.overtakes(o.job)
	})
}

// started checks that no other worker holds the event of a new job, or its ordering key.
func (b *jobBook) started(j *job, deadline clock.Mono) {
	w := b.w
	w.count.Jobs++
	w.tracef("%v starts", j)
	j.heardAtStart = b.heard(j)
	j.takenAt = w.mono()
	j.deadline = deadline
	b.jobs = slices.DeleteFunc(b.jobs, func(o *job) bool { return o.ended || o.deadline < w.mono() })
	for _, o := range b.jobs {
		switch {
		case o.worker.group != j.worker.group || !b.guaranteed(o):
		case j.receivedAt < o.receivedAt && !b.guaranteed(j): // j was lost while it was prefetched
		case o.Event.Position == j.Event.Position && o.Partition == j.Partition:
			w.violated("E13: two members hold one event: %v starts while %v has run for %v",
				j, o, w.mono().Sub(o.takenAt))
		case b.answeredByAnother(o):
			// An earlier holder has acked o's event late, which frees its slot.
		case j.receivedAt < o.receivedAt && b.answeredByAnother(j):
			// The same has happened to j's event while it was prefetched.
		case j.blocksKey() && o.Partition == j.Partition && bytes.Equal(o.Event.OrderingKey, j.Event.OrderingKey):
			w.violated("E13: two members hold one key: %v starts while %v has run for %v",
				j, o, w.mono().Sub(o.takenAt))
		}
	}
	if b.jobs = append(b.jobs, j); w.cfg.Limited && j.worker.group != orderedGroup {
		b.checkLimits(j)
	}
}

// answeredByAnother reports whether another delivery may have settled the event of a running job.
// Its attempt number does not tell, because a leader can fail before it records a missed deadline.
func (b *jobBook) answeredByAnother(j *job) bool {
	return j.worker.group != orderedGroup && len(b.history[j.event()]) > 1 && b.w.load.events.answered[j.event()]
}

// checkLimits checks that the start of a job has kept its group within its limits.
func (b *jobBook) checkLimits(j *job) {
	w := b.w
	// A cancel or a late ack of an earlier holder frees the slot of a running job.
	running := slices.DeleteFunc(slices.Clone(b.jobs), func(o *job) bool {
		return o.worker.group != j.worker.group || !b.guaranteed(o) || b.changed[o.Event.MessageID] ||
			w.load.events.answered[o.event()]
	})
	if len(running) == groupSlots {
		w.count.JobsAtLimit++
		if b.atLimit != nil {
			b.atLimit(j)
		}
	} else if len(running) > groupSlots {
		w.violated("limits: the group has too many events in flight: %v", running)
	}
	// A network that delays deliveries for seconds can also bunch them.
	if w.cfg.Jobs == anyFaults {
		return
	}
	b.arrivals = append(b.arrivals, j.receivedAt)
	slices.Sort(b.arrivals)
	for i, from := range b.arrivals {
		n, took := len(b.arrivals)-i, b.arrivals[len(b.arrivals)-1].Sub(from)
		if float64(n) > groupRate*(took.Seconds()+1) {
			w.violated("limits: the group has exceeded its rate with %d jobs in %v", n, took)
		}
	}
}

// extended checks the outcome of an extension, and moves the deadline if the leader has done so.
func (b *jobBook) extended(j *job, outcome timeline.Outcome, deadline clock.Mono) {
	w, changed := b.w, b.changed[j.Event.MessageID]
	switch {
	case j.ended:
	case outcome == timeline.Extended:
		w.count.Extensions++
		j.extendedAt = cmp.Or(j.extendedAt, w.mono())
		if j.deadline = deadline; !slices.Contains(b.jobs, j) {
			b.jobs = append(b.jobs, j)
		}
	case !b.guaranteed(j):
		j.deadline = 0
	case outcome == timeline.Already && changed && (j.blocksKey() || isReplaceable(j.Delivery)):
		w.count.JobsCancelled++
		j.deadline = deadline
	case changed && !j.blocksKey(), w.load.events.answered[j.event()] && j.worker.group != orderedGroup:
		j.deadline = 0 // the event was cancelled, or an earlier holder has acked it late
	default:
		w.violated("E13: the extension of %v has the outcome %d within its deadline", j, outcome)
	}
}

// rejected checks that the holder of a delivery whose ack or nack has expired had lost it. A
// repeated ack or give-up can also expire because the first took effect, and the next leader of an
// ordered group then began a new generation. The event must not return in that case.
func (b *jobBook) rejected(g base.GroupID, d *wire.Delivery, maybeSettled bool) {
	all := b.history[eventFor{d.Event.MessageID, g}]
	for _, j := range all {
		switch {
		case j.Delivery != d || !b.guaranteed(j) || b.changed[d.Event.MessageID]:
		case maybeSettled && g == orderedGroup && j == all[len(all)-1]:
			j.mustBeAcked = true
		default:
			b.w.violated("E13: the answer to %v does not count, although it is within its deadline", j)
		}
	}
}

// died notes that a worker is about to die, and whether its gateway closes its sessions.
func (b *jobBook) died(k *jobWorker, released bool) {
	if !released {
		b.vanishedAt = b.w.mono()
	}
	if k.polls() || b.w.shortOfMemory() || b.w.cfg.Jobs == anyFaults || b.w.cfg.Limited {
		return
	}
	for _, j := range k.running {
		if isReplaceable(j.Delivery) {
			continue // It does not come back if it is replaced.
		}
		if all := b.history[j.event()]; b.guaranteed(j) && all[len(all)-1] == j {
			// A real gateway repeats its release until a leader confirms it. This one sends it
			// once.
			reachesLeader := released && k.hasSession(j.Partition.Partition)
			b.orphans = append(b.orphans, orphan{j, b.w.mono(), reachesLeader})
		}
	}
}

// watchRanges follows the leaders, and checks that the events of dead streams come back in time.
func (b *jobBook) watchRanges() {
	w := b.w
	for p := range b.reigns {
		d, now := w.owner(keys.Partition(partition(base.Partition(p)))), reign{since: b.reigns[p].since}
		if n := w.orderer(d.Range); n != nil && n.store.Replica(d.Range).Serving {
			now.node, now.term, now.spanEpoch = n.id, n.store.Replica(d.Range).Term, d.SpanEpoch
		}
		if now == b.reigns[p] && now.node != 0 {
			continue
		}
		now.since = w.mono()
		b.reigns[p] = now
		for _, j := range b.jobs {
			if int(j.Partition.Partition) == p && now.node != 0 && !j.ended && !j.kept && b.guaranteed(j) {
				j.kept = true
				w.count.JobsKept++
			}
		}
	}
	b.orphans = slices.DeleteFunc(b.orphans, func(o orphan) bool {
		return b.changed[o.Event.MessageID] || w.load.events.answered[o.event()]
	})
	for _, o := range b.orphans {
		if w.mono() > b.returnBy(o) {
			w.violated("E13: the event of %v has not come back %v after that died", o.job, w.mono().Sub(o.since))
		}
	}
	w.after(50*time.Millisecond, b.watchRanges)
}

// returnBy returns the time by which an orphan's event must reach another worker. Each new leader
// waits for the member again. The event may also go to the session of another dead worker first,
// and then waits for its ack deadline if that worker polled.
func (b *jobBook) returnBy(o orphan) clock.Mono {
	const detour = absentTimeout + jobDeadline
	led, disturbed := b.reigns[o.Partition.Partition].since, b.vanishedAt
	if n := len(b.crashes); n > 0 { // a chain commits nothing until it has removed a dead replica
		disturbed = max(disturbed, b.crashes[n-1].Add(absentTimeout))
	}
	if o.released && max(led.Add(time.Second), disturbed.Add(detour)) < o.since {
		return o.since.Add(returnDelay)
	}
	if o.holder.Roams() { // Its last extension may have had no response.
		disturbed = max(disturbed, o.since.Add(longDeadline))
	}
	return max(led, disturbed, o.since).Add(detour + returnDelay)
}
