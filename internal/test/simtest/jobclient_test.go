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
	"github.com/almanacdb/almanac/internal/core/membertime"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/session"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const (
	// absentTimeout is the product's default session timeout, which runs with jobs use.
	absentTimeout = 6 * time.Second
	// jobDeadline is the groups' ack deadline. A job without extensions can outlast an election.
	jobDeadline = 5 * time.Second
	// longDeadline is the ack deadline that some jobs ask for. Only it shows whether the events of
	// a dead worker come back before their deadlines.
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
	w          *World
	group      base.GroupID
	subscriber *session.Subscriber
	gw         *node // nil while it is not connected
	life       int   // of the gateway
	members    []*member
	buffer     []*job // prefetched, oldest first
	running    []*job
	answering  []*job // finished, until the response to the ack or nack arrives
	dead       bool
}

func (k *jobWorker) polls() bool { return k.subscriber.Member.Polls() }

func (k *jobWorker) String() string {
	if k.polls() {
		return fmt.Sprintf("poller %d of group %d", k.subscriber.Member.ID, k.group)
	}
	return fmt.Sprintf("stream %d of group %d", k.subscriber.Member.ID, k.group)
}

// startWorkers starts a worker of each kind for each group, once all nodes hear from placement.
func (l *load) startWorkers() {
	w := l.w
	if slices.ContainsFunc(w.nodes, func(n *node) bool { return !n.up || !n.store.LevelKnown() }) {
		w.after(100*time.Millisecond, l.startWorkers)
		return
	}
	for _, g := range groups {
		for kind := range timeline.RoamingMember + 1 {
			w.startWorker(g, kind)
		}
	}
	if w.cfg.Level == command.Level {
		l.startReplacer()
	}
	l.events.started = true
	l.jobs.watchRanges()
}

func (w *World) startWorker(g base.GroupID, kind timeline.MemberKind) {
	k := &jobWorker{w: w, group: g, subscriber: w.newSubscriber(g, kind)}
	w.load.jobs.workers = append(w.load.jobs.workers, k)
	k.maintain()
}

// maintain keeps the worker connected to a gateway.
func (k *jobWorker) maintain() {
	w := k.w
	if k.dead {
		return
	}
	if k.gw == nil {
		n := w.anyNode()
		if n.up && !n.closed {
			k.connect(n)
		}
	} else if k.mustReconnect() {
		k.disconnect(true)
	}
	w.after(w.between(10*time.Millisecond, 100*time.Millisecond), k.maintain)
}

func (k *jobWorker) mustReconnect() bool {
	gatewayGone := !k.gw.up || k.gw.life != k.life || k.gw.closed
	// A gateway ends such a stream, so that its client discards the prefetched events.
	stale := k.subscriber.Member.Roams() && k.subscriber.Stale()
	return gatewayGone || stale
}

// connect subscribes through a gateway. A stream claims the jobs that it has started. A poller
// claims nothing, and becomes a new member.
func (k *jobWorker) connect(n *node) {
	w := k.w
	k.gw = n
	k.life = n.life
	var held []wire.Claim
	if k.polls() {
		k.subscriber = w.newSubscriber(k.group, timeline.PollingMember)
	} else {
		k.subscriber = &session.Subscriber{Topic: topic, Group: k.group, Member: k.subscriber.Member}
		k.subscriber.Member.Reconnects++
		for _, j := range slices.Concat(k.answering, k.running) {
			held = append(held, session.ClaimOf(j.Delivery))
		}
	}
	w.tracef("%v connects to %v", k, n)
	for p := base.Partition(0); p < partitions; {
		var inRange []base.Partition
		for d := w.owner(keys.Partition(partition(p))); p < partitions; p++ {
			if !d.Span.ContainsKey(keys.Partition(partition(p))) {
				break
			}
			inRange = append(inRange, p)
		}
		k.startMember(k.subscriber.NewMachine(inRange, held, ""))
	}
}

func (k *jobWorker) startMember(machine *session.Machine) {
	m := &member{
		w: k.w, id: int(k.subscriber.Member.ID), group: k.group, leader: make(leaders), via: k.gw, worker: k,
		subscriber: k.subscriber, machine: machine,
	}
	k.members = append(k.members, m)
	k.w.after(0, m.open)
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
		if !noticed && m.conn != nil {
			m.abandon(true)
		}
	}
	k.disconnect(k.polls())
	k.dead = true
	w.load.jobs.workers = slices.DeleteFunc(w.load.jobs.workers, func(o *jobWorker) bool { return o == k })
	w.startWorker(k.group, k.subscriber.Member.Kind)
}

// hasSession reports whether a leader has confirmed the worker's current session for a partition.
func (k *jobWorker) hasSession(p base.Partition) bool {
	return slices.ContainsFunc(k.members, func(m *member) bool {
		return m.machine.Covers(p) && m.conn != nil && m.conn.respondedAt != 0
	})
}

// refreshed notes that a leader has confirmed a refresh, which m has sent at the given time.
func (k *jobWorker) refreshed(m *member, partitions []base.Partition, sent clock.Mono) {
	for _, j := range slices.Concat(k.answering, k.running, k.buffer) {
		if slices.Contains(partitions, j.Partition.Partition) && k.w.load.jobs.heard(j) {
			j.refreshedAt = sent
		}
	}
	k.w.load.jobs.refreshedAt[m] = sent
}

// receive takes a delivery that m has just passed. A stream's application may be busy, and then
// leaves it in the prefetch buffer for a while.
func (k *jobWorker) receive(m *member, d *wire.Delivery, number uint64) {
	w := k.w
	j := &job{
		worker: k, member: m, holder: k.subscriber.Member, Delivery: d, receivedAt: w.mono(),
		refreshedAt: w.load.jobs.refreshedAt[m],
	}
	w.load.jobs.received(j)
	if k.polls() {
		k.poll(j, number)
		return
	}
	k.buffer = append(k.buffer, j)
	if w.chance(0.8) {
		k.takeUpTo(j)
		return
	}
	w.after(w.between(0, 1500*time.Millisecond), func() { k.takeUpTo(j) })
}

// poll takes a job at once, but starts it only if its leader confirms that.
func (k *jobWorker) poll(j *job, number uint64) {
	k.subscriber.Take(1)
	j.member.machine.RequestReceipt(number, func(confirmed bool) {
		if confirmed {
			k.start(j, j.receivedAt)
		}
	})
}

// takeUpTo starts the prefetched jobs up to and including the given one.
func (k *jobWorker) takeUpTo(last *job) {
	n := slices.Index(k.buffer, last) + 1
	if n == 0 {
		return
	}
	k.subscriber.Take(n)
	k.w.after(membertime.TakenReport, k.reportTaken)
	for _, j := range k.buffer[:n] {
		k.start(j, k.w.mono())
	}
	k.buffer = k.buffer[n:]
}

func (k *jobWorker) reportTaken() {
	for _, m := range k.members {
		if m.machine.HasUnsentTakes() {
			m.machine.RequestRefresh()
			m.refreshIfNeeded()
		}
	}
}

// start runs a job. Most are short. Some take almost until their deadline, some extend it, and a
// few miss it. The leader has not started that deadline before `takenAt`.
func (k *jobWorker) start(j *job, takenAt clock.Mono) {
	w := k.w
	k.running = append(k.running, j)
	w.load.jobs.started(j, takenAt.Add(jobDeadline))
	if isReplaceable(j.Delivery) {
		w.load.replacer.started(j)
	}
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
	claims := []wire.Claim{session.ClaimOf(j.Delivery)}
	claims[0].ExtendMS = by.Milliseconds()
	k.subscriber.Extend(claims)
	body := wire.Extend{Topic: topic, Group: k.group, Member: j.holder, Claims: claims}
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
