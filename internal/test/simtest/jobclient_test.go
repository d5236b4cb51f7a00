package simtest

import (
	"fmt"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/dispatch"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const (
	// absentTimeout is the product's default session timeout, which runs with jobs use.
	absentTimeout = 6 * time.Second
	// jobDeadline is the groups' ack deadline. A job without extensions can outlast an election.
	jobDeadline = 5 * time.Second
	// longDeadline is the ack deadline that some jobs ask for. Only it shows whether the events of a
	// dead worker come back before their deadlines.
	longDeadline = 20 * time.Second
)

func (w *World) dispatchOptions() dispatch.Options {
	o := dispatch.Options{
		SessionTimeout:  absentTimeout,
		InvariantBroken: func(err error) { w.violated("dispatch: %v", err) },
	}
	if w.cfg.Jobs == 0 {
		o.SessionTimeout, o.Memory = sessionSilent, admission.NewPool(handOutShare)
	} else if w.shortOfMemory() {
		o.Memory = admission.NewPool(2 * handOutShare)
	}
	return o
}

// shortOfMemory reports whether the dispatchers of a run with jobs often run out of memory.
func (w *World) shortOfMemory() bool { return w.cfg.Seed%5 == 0 }

// eventPace returns the factor by which clients publish and cancel less often than usual. Long jobs
// would otherwise pile up behind their ordering keys, or the limits of their group.
func (w *World) eventPace() time.Duration {
	if w.cfg.Limited {
		return 18
	}
	if w.cfg.Jobs != 0 {
		return 6
	}
	return 1
}

// jobWorker is a client that runs jobs, together with its subscription on a gateway. It has one
// member for each range of the topic.
type jobWorker struct {
	w         *World
	group     base.GroupID
	who       *identity
	gw        *node // nil while it is not connected
	life      int   // of the gateway
	members   []*member
	buffer    []*job // prefetched, oldest first
	running   []*job
	answering []*job // finished, until the response to the ack or nack arrives
	dead      bool
}

func (k *jobWorker) String() string {
	if k.who.Polls() {
		return fmt.Sprintf("poller %d of group %d", k.who.ID, k.group)
	}
	return fmt.Sprintf("stream %d of group %d", k.who.ID, k.group)
}

// startWorkers starts a worker of each kind for each group, once all nodes keep events.
func (l *load) startWorkers() {
	w := l.w
	if slices.ContainsFunc(w.nodes, func(n *node) bool { return !n.up || n.store.Level() < command.AssignLevel }) {
		w.after(100*time.Millisecond, l.startWorkers)
		return
	}
	for _, g := range groups {
		for kind := range timeline.RoamingMember + 1 {
			w.startWorker(g, kind)
		}
	}
	l.events.started = true
	l.jobs.watchRanges()
}

func (w *World) startWorker(g base.GroupID, kind timeline.MemberKind) {
	k := &jobWorker{w: w, group: g, who: w.newIdentity(kind)}
	w.load.jobs.workers = append(w.load.jobs.workers, k)
	k.maintain()
}

// maintain keeps the worker connected to a gateway, and to every range.
func (k *jobWorker) maintain() {
	w := k.w
	if k.dead {
		return
	}
	if k.gw != nil && (!k.gw.up || k.gw.life != k.life || k.gw.closed) {
		k.disconnect(true)
	} else if n := w.anyNode(); k.gw == nil && n.up && !n.closed && n.store.Level() >= command.AssignLevel {
		k.connect(n)
	}
	for _, d := range w.ranges {
		known := slices.ContainsFunc(k.members, func(m *member) bool { return m.r == d.Range })
		if k.gw != nil && d.Topic == topic && !known {
			m := &member{
				w: w, id: int(k.who.ID), group: k.group, r: d.Range, leader: make(leaders), via: k.gw, who: k.who,
				worker: k,
			}
			k.members = append(k.members, m)
			m.open()
		}
	}
	w.after(w.between(10*time.Millisecond, 100*time.Millisecond), k.maintain)
}

// connect subscribes through a gateway. A stream claims the jobs that it has started. A poller
// claims nothing, and becomes a new member.
func (k *jobWorker) connect(n *node) {
	k.gw, k.life = n, n.life
	if k.who.Polls() {
		k.who = k.w.newIdentity(timeline.PollingMember)
	} else {
		k.who = &identity{Member: wire.Member{ID: k.who.ID, Reconnects: k.who.Reconnects + 1, Kind: k.who.Kind}}
		for _, j := range slices.Concat(k.answering, k.running) {
			k.who.unrecorded = append(k.who.unrecorded, &passed{Claim: j.passed.Claim, taken: true})
		}
	}
	k.w.tracef("%v connects to %v", k, n)
}

// disconnect ends the subscription, and drops the prefetched deliveries.
func (k *jobWorker) disconnect(keep bool) {
	for _, m := range k.members {
		m.retired = true
		m.close(keep)
	}
	k.gw, k.members, k.buffer = nil, nil, nil
}

// die ends the worker and starts another. If its gateway notices that, it releases a stream's
// events. Otherwise the leaders only see that the refreshes stop.
func (k *jobWorker) die(noticed bool) {
	w := k.w
	w.tracef("nemesis: %v dies; its gateway notices: %v", k, noticed)
	w.load.jobs.died(k, noticed && k.gw != nil)
	for _, m := range k.members {
		if !noticed {
			m.session = 0
		}
	}
	k.disconnect(k.who.Polls())
	k.dead = true
	w.load.jobs.workers = slices.DeleteFunc(w.load.jobs.workers, func(o *jobWorker) bool { return o == k })
	w.startWorker(k.group, k.who.Kind)
}

// refreshed notes that a leader has confirmed a refresh, which m has sent at the given time.
func (k *jobWorker) refreshed(m *member, sent clock.Mono) {
	for _, j := range slices.Concat(k.answering, k.running, k.buffer) {
		if k.w.owner(keys.Partition(j.Partition)).Range == m.r && k.w.load.jobs.heard(j) {
			j.refreshedAt = sent
		}
		j.confirmed = j.confirmed || j.member == m && j.session == m.session && j.receivedAt < sent
	}
	k.w.load.jobs.refreshedAt[m] = sent
}

// prefetch buffers a delivery. A poller takes it at once, and a stream's application may be busy.
func (k *jobWorker) prefetch(m *member, d *wire.Delivery, p *passed) {
	w := k.w
	j := &job{
		worker: k, member: m, holder: k.who.Member, Delivery: d, passed: p, receivedAt: w.mono(),
		refreshedAt: w.load.jobs.refreshedAt[m], session: m.session,
	}
	w.load.jobs.received(j)
	if k.buffer = append(k.buffer, j); k.who.Polls() || w.chance(0.8) {
		k.takeUpTo(j)
		return
	}
	w.after(w.between(0, 1500*time.Millisecond), func() { k.takeUpTo(j) })
}

// takeUpTo starts the prefetched jobs up to and including the given one.
func (k *jobWorker) takeUpTo(last *job) {
	for range slices.Index(k.buffer, last) + 1 {
		j := k.buffer[0]
		k.buffer, j.passed.taken = k.buffer[1:], true
		if m := j.passed.member; m != nil {
			m.reportTakenSoon()
		}
		k.start(j)
	}
}

// start runs a job. Most are short. Some take almost until their deadline, some extend it, and a few
// miss it.
func (k *jobWorker) start(j *job) {
	w := k.w
	k.running = append(k.running, j)
	w.load.jobs.started(j)
	length := w.between(time.Millisecond, 100*time.Millisecond)
	switch n := w.rng.IntN(20); {
	case w.load.stopping || n < 11:
	case n < 16:
		length = w.between(300*time.Millisecond, jobDeadline-100*time.Millisecond)
	case n < 19:
		length = w.between(jobDeadline, 2*jobDeadline)
		by := [...]time.Duration{jobDeadline, longDeadline}[w.rng.IntN(2)]
		w.after(w.between(0, jobDeadline*3/4), func() { k.extend(j, by) })
	default:
		length = w.between(jobDeadline, jobDeadline+time.Second)
	}
	w.after(length, func() {
		if !k.dead {
			w.tracef("%v finishes %s", k, j.Event.MessageID)
			k.running, j.ended = slices.DeleteFunc(k.running, func(o *job) bool { return o == j }), true
			k.answering = append(k.answering, j)
			j.member.answer(j.Delivery)
		}
	})
}

// answered notes that the worker's ack or nack of a delivery has an outcome. k may be nil.
func (k *jobWorker) answered(d *wire.Delivery, outcome timeline.Outcome) {
	if k != nil && outcome != timeline.Locked {
		k.answering = slices.DeleteFunc(k.answering, func(j *job) bool { return j.Delivery == d })
	}
}

// extend moves the deadline of a job, through any gateway, at every third of the deadline.
func (k *jobWorker) extend(j *job, by time.Duration) {
	w := k.w
	if k.dead || j.ended {
		return
	}
	claim := j.passed.Claim
	claim.ExtendMS = by.Milliseconds()
	body := wire.Extend{Topic: topic, Group: k.group, Member: j.holder, Claims: []wire.Claim{claim}}
	r, sent := w.route(keys.Partition(j.Partition)).Range, w.mono()
	w.ask(w.anyNode(), j.member.leader.pick(w, r), wire.MethodExtend, r, body.Append(nil), func(b []byte, err error) {
		var reply wire.Extended
		if err == nil {
			err = reply.Decode(b)
		}
		if err != nil {
			if !nothingDone(err) && fault.KindOf(err) != fault.UnknownOutcome {
				w.violated("%v cannot extend the deadline of %s: %v", k, j.Event.MessageID, err)
			}
			j.member.leader.learn(r, err)
			w.after(w.backoff(), func() { k.extend(j, by) })
			return
		}
		w.tracef("%v extends %s by %v: outcome %d", k, j.Event.MessageID, by, reply.Outcomes[0])
		w.load.jobs.extended(j, reply.Outcomes[0], sent.Add(by))
		if reply.Outcomes[0] != timeline.Expired {
			w.after(by/3, func() { k.extend(j, by) })
		}
	})
}
