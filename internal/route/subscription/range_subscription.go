package subscription

import (
	"context"
	"math"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/membertime"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// rangeSubscription is the part of a Subscription that receives events from one range. It has a
// goroutine that opens, refreshes and closes a session with the range's leader. Deliveries arrive
// from the store through a sessionSink.
type rangeSubscription struct {
	sub        *Subscription
	partitions []base.Partition // ascending
	wake       chan struct{}

	// at is the range of the current session, and leader is the node that leads it. Only the
	// goroutine that executes rangeSubscription.run uses these two fields.
	at     base.RangeID
	leader base.NodeID
	// released receives the response to the message that tells a leader that the member has left.
	// It is nil if none was sent.
	released chan error

	// sub.mu guards the following fields.
	unusedCredit int              // credits granted to the range and not used yet
	held         int              // number of deliveries in sub.queue that came from this range
	memory       memoryState      // whether there is memory to buffer deliveries
	unrecorded   []passedDelivery // the deliveries that a new session must claim, oldest first
	startedAt    clock.Mono       // when the first session was requested
	respondedAt  clock.Mono       // when a leader last responded, or 0
	supply       supply
	turn         turn
	sessionState
}

// sessionState is the state of one session with a range's leader.
type sessionState struct {
	id              uint64           // the session ID; 0 if there is no session
	confirmed       bool             // the leader has responded at least once
	throttle        *throttle        // nil unless the link from the leader is congested
	over            bool             // the session must be closed
	granted         uint64           // total credits granted since the session was opened
	sentCredit      uint64           // the credit total that was last sent to the leader
	confirmedCredit uint64           // the credit total that the leader has confirmed
	received        uint64           // sequence number of the next delivery expected from the leader
	passed          uint64           // deliveries numbered below this value have been sent to the client
	taken           uint64           // the application has received all deliveries numbered below this value
	firstUntaken    int              // index in rangeSubscription.unrecorded up to which `taken` is computed
	sentTaken       uint64           // the value of SessionOpen.Taken that was last sent to the leader
	confirmedTaken  uint64           // the value that the leader has confirmed
	refreshDue      bool             // a refresh is needed, even without new credits
	claims          []wire.Claim     // to send with the message that opens the session
	receipts        []*receipt       // of the polls that wait for confirmedTaken, in order
	answers         uint64           // the part of sub.heartbeat that this session's acks and nacks have added
	returned        []wire.Numbers   // deliveries to return to the group; not sent to the leader yet
	returnsInFlight []wire.Numbers   // returned deliveries that the leader has not confirmed yet
	extended        []wire.Extension // deadline extensions that have not been sent yet
	pause           wire.Pause
}

func (l *rangeSubscription) poke() { signal(l.wake) }

// grant adds credit. The caller holds sub.mu.
func (l *rangeSubscription) grant(n int) {
	if n > 0 {
		l.unusedCredit += n
		l.granted += uint64(n)
		l.poke()
	}
}

// giveBack returns deliveries that the client never received to the group. Their sequence numbers
// are at least `from` and less than `to`. It also grants the leader one new credit for each. The
// caller must hold sub.mu.
func (l *rangeSubscription) giveBack(from, to uint64) {
	l.returnWithoutCredit(from, to)
	l.granted += to - from
}

// returnWithoutCredit is like giveBack, but grants the leader no new credits for the returned
// deliveries. The caller must hold sub.mu.
func (l *rangeSubscription) returnWithoutCredit(from, to uint64) {
	if n := len(l.returned); n > 0 && l.returned[n-1].To == from {
		l.returned[n-1].To = to
	} else {
		l.returned = append(l.returned, wire.Numbers{From: from, To: to})
	}
	l.poke()
}

// missed detects lost deliveries and returns them to the group. The argument `next` is the number
// of deliveries that the leader has sent in this session. The caller must hold sub.mu.
func (l *rangeSubscription) missed(next uint64) {
	if next > l.received {
		l.giveBack(l.received, next)
		l.received = next
	}
}

// sessionSink receives the deliveries of one session. Deliveries may still arrive after the session
// has ended.
type sessionSink struct {
	owner *rangeSubscription
	id    uint64
}

// Deliver implements sessions.Sink.
func (k *sessionSink) Deliver(first uint64, deliveries []wire.Delivery) {
	l, s := k.owner, k.owner.sub
	s.mu.Lock()
	defer s.mu.Unlock()
	if l.id != k.id || l.over || len(deliveries) == 0 || first < l.received {
		return // this batch arrived too late: its deliveries have already been returned to the group
	}
	l.missed(first)
	each, sum := s.weigh(deliveries)
	n := s.reserveBatch(each, sum)
	now := s.manager.store.Clock().Mono()
	for i := range n {
		s.queue = append(s.queue, queued{
			from: l, number: first + uint64(i), delivery: deliveries[i], bytes: each[i], at: now,
		})
	}
	l.received += uint64(n)
	l.useCredits(n)
	l.held += n
	if l.throttle != nil {
		l.throttle.window++
	}
	l.memory = memoryAvailable
	if n < len(deliveries) {
		l.memory = memoryExhausted
		l.missed(first + uint64(len(deliveries)))
	}
	if s.identity.Polls() && s.hasLargeEvents() {
		l.dropWithheldCredits()
	}
	if s.credit == 0 {
		s.giveBackSoon()
	}
	s.poke()
}

// End implements sessions.Sink.
func (k *sessionSink) End(*fault.Error) {
	l, s := k.owner, k.owner.sub
	s.mu.Lock()
	defer s.mu.Unlock()
	if l.id == k.id {
		l.over = true
		l.poke()
	}
}

// reopenDelay is the wait after a failed attempt to open a session.
const reopenDelay = 100 * time.Millisecond

// run keeps a session open until ctx ends or the topic is deleted.
func (l *rangeSubscription) run(ctx context.Context) {
	restored := false
	for ctx.Err() == nil {
		err := l.openSession(ctx)
		if err == nil {
			l.keepAlive(ctx)
			l.noteTimeout()
		}
		l.close()
		if err == nil {
			continue
		}
		if gone := l.sub.manager.opts.Topics.TopicGone(ctx, &l.sub.topic, err); fault.KindOf(gone) == fault.NotFound &&
			gone != err {
			l.sub.fail(gone)
			return
		} else if fault.KindOf(err) == fault.NotFound && !restored {
			// The group's cursor may be missing in some partitions, so try to recreate it there.
			// This cannot bring back a deleted group, because deleting a group leaves a tombstone
			// in each partition.
			restored = l.sub.manager.opts.Topics.RestoreCursors(ctx, &l.sub.topic, l.sub.group) == nil
		} else if fault.KindOf(err) == fault.NotFound {
			l.sub.fail(catalogue.GroupDeleted(l.sub.group.Name))
			return
		}
		select {
		case <-ctx.Done():
		case <-time.After(reopenDelay):
		}
	}
}

// openSession opens a session with the leader of the range that holds l.partitions. Each attempt
// uses a new session ID.
func (l *rangeSubscription) openSession(ctx context.Context) error {
	m := l.sub.manager
	ctx, cancel := m.router.WithTimeout(ctx)
	defer cancel()
	return m.router.Do(ctx, &router.Request{Span: base.PointSpan(l.key(0)),
		Task: router.Attempt(func(q *router.Request) {
			l.close()
			l.splitOff(q.Route().Desc.Span)
			l.newSession(q.Route().Desc.Range, q.Leader())
			l.sendRefresh(min(q.TimeLeft(), attemptTimeout), q.HandleResponse)
		})})
}

// key returns the key of the i-th partition in l.partitions.
func (l *rangeSubscription) key(i int) []byte {
	return keys.Partition(base.PartitionID{Topic: l.sub.topic.ID, Partition: l.partitions[i]})
}

// splitOff handles a range split. The argument `own` is the range's span after the split. splitOff
// moves the partitions outside that span to a new rangeSubscription.
func (l *rangeSubscription) splitOff(own base.Span) {
	for i := range l.partitions {
		if own.ContainsKey(l.key(i)) {
			continue
		}
		rest := &rangeSubscription{
			sub: l.sub, partitions: l.partitions[i:], wake: make(chan struct{}, 1), unusedCredit: 1,
		}
		l.sub.mu.Lock()
		defer l.sub.mu.Unlock()
		l.partitions = l.partitions[:i]
		rest.unrecorded = slices.DeleteFunc(slices.Clone(l.unrecorded), inPartitions(l.partitions))
		l.unrecorded = slices.DeleteFunc(l.unrecorded, inPartitions(rest.partitions))
		l.sub.startRange(rest)
		return
	}
}

// keepAlive refreshes the session periodically and whenever there is something to report. It
// returns when ctx ends or the session must be reopened.
func (l *rangeSubscription) keepAlive(ctx context.Context) {
	now := l.sub.manager.store.Clock().Mono
	refresh := time.NewTicker(membertime.Refresh)
	defer refresh.Stop()
	var retry <-chan time.Time // non-nil if the last refresh failed
	for lastResponse := now(); ; {
		release := func() {}
		select {
		case <-ctx.Done():
			return
		case l.wantedLink() <- struct{}{}:
			release = l.useLink()
		case <-retry:
		case <-refresh.C:
			l.probeMemory()
		case <-l.awaitedMemory():
			l.probeMemory()
			l.poke()
			continue
		case <-l.wake:
			if over, needsRefresh := l.pendingWork(); over {
				return
			} else if !needsRefresh {
				continue
			}
		}
		result, sentAt := make(chan error, 1), now()
		l.sendRefresh(attemptTimeout, func(err error) {
			release()
			result <- err
		})
		select {
		case <-ctx.Done():
			return
		case err := <-result:
			l.adjustThrottle(sentAt)
			retry = nil
			if err == nil {
				lastResponse = now()
			} else if !l.shouldRetryRefresh(err, now().Sub(lastResponse)) {
				return
			} else {
				retry = time.After(reopenDelay / 4)
			}
		}
	}
}

// shouldRetryRefresh reports whether to keep the session after a failed refresh. The leader might
// just be slow or briefly disconnected, so the session is kept until the leader has been silent for
// membertime.LeaderSilence. The session is dropped at once if the range is known to have a new
// leader.
func (l *rangeSubscription) shouldRetryRefresh(err error, sinceResponse time.Duration) bool {
	r := l.sub.manager.router
	rt, ok := r.CachedRoute(l.key(0))
	return fault.KindOf(err) == fault.Unavailable && sinceResponse < membertime.LeaderSilence &&
		ok && r.Leader(rt) == l.leader
}

// newSession creates a session locally. The leader learns of the session only from the first
// message that sendRefresh sends.
func (l *rangeSubscription) newSession(at base.RangeID, leader base.NodeID) {
	sink := &sessionSink{owner: l}
	l.at, l.leader = at, leader
	l.begin(sink, l.sub.manager.store.Sessions().Open(sink))
}

// close closes the session, if there is one.
func (l *rangeSubscription) close() {
	if l.id == 0 {
		return
	}
	m, result := l.end(), make(chan error, 1)
	if !m.Keep {
		l.released = result
	}
	l.sub.manager.peers.Call(l.leader, wire.MethodSessionClose, l.at, m.Append(nil), time.Second,
		func(_ []byte, err error) { result <- err })
	l.sub.manager.store.Sessions().Close(m.Session)
}

// releaseTimeout is longer than a failover.
const releaseTimeout = 10 * time.Second

// ensureReleased repeats that the member has left, until a leader has committed that. If none does
// in time, the member's jobs wait for their deadlines. It must not run beside
// rangeSubscription.run.
func (l *rangeSubscription) ensureReleased(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, releaseTimeout)
	defer cancel()
	for !l.releaseConfirmed(ctx) {
		select {
		case <-ctx.Done():
			return
		case <-time.After(reopenDelay):
		}
		l.sub.mu.Lock()
		l.unusedCredit = 0
		l.sub.mu.Unlock()
		err := l.openSession(ctx) // The session takes over the member's jobs.
		l.close()
		if fault.KindOf(err) == fault.NotFound {
			return
		}
	}
}

// releaseConfirmed waits for the response in l.released, if one is due.
func (l *rangeSubscription) releaseConfirmed(ctx context.Context) bool {
	if l.released == nil {
		return false
	}
	select {
	case <-ctx.Done():
		return false
	case err := <-l.released:
		l.released = nil
		return err == nil
	}
}

func (l *rangeSubscription) begin(sink *sessionSink, id uint64) {
	l.sub.mu.Lock()
	defer l.sub.mu.Unlock()
	sink.id = id
	claims := l.renumber()
	n := uint64(len(claims))
	l.sessionState = sessionState{
		id: id, claims: claims, received: n, passed: n, sentCredit: n, granted: n + uint64(max(l.unusedCredit, 0)),
	}
	l.throttleIfCongested()
}

// end discards the session and its queued deliveries, and returns the close message for the leader.
func (l *rangeSubscription) end() wire.SessionClose {
	s := l.sub
	s.mu.Lock()
	defer s.mu.Unlock()
	keep := s.queue[:0]
	for _, q := range s.queue {
		if q.from != l {
			keep = append(keep, q)
			continue
		}
		s.free(q.bytes)
		l.held--
		l.unusedCredit++
		l.giveBack(q.number, q.number+1)
	}
	clear(s.queue[len(keep):])
	s.queue = keep
	l.returnUnconfirmed()
	m := wire.SessionClose{
		Session: l.id, Returned: append(l.returnsInFlight, l.returned...), Taken: l.updateTaken(),
		Keep: !s.released && s.manager.KeepsEvents(),
	}
	m.Returned = append(m.Returned, wire.Numbers{From: l.received, To: math.MaxUint64})
	if s.manager.store.Level() < command.TakenLevel {
		m.Taken = wire.AllTaken
	}
	l.sessionState = sessionState{}
	return m
}

func (l *rangeSubscription) pendingWork() (over, needsRefresh bool) {
	l.sub.mu.Lock()
	defer l.sub.mu.Unlock()
	l.checkMemory()
	return l.over, l.allowed() > l.sentCredit || len(l.returned) > 0 || len(l.extended) > 0 || l.refreshDue
}

// sendRefresh sends the leader a message that opens or refreshes the session. The message contains:
//   - the total number of credits granted
//   - the number of deliveries that the application has started to process
//   - the deliveries to return to the group
//
// The callback `done` receives the result, and must not block.
func (l *rangeSubscription) sendRefresh(timeout time.Duration, done func(error)) {
	l.sub.mu.Lock()
	l.sentCredit = l.allowed()
	l.returnsInFlight = append(l.returnsInFlight, l.returned...)
	l.returned = nil
	l.sentTaken, l.refreshDue = l.deadlinesStarted(), false
	m := wire.SessionOpen{
		Session: l.id, Topic: l.sub.topic.ID, Partitions: l.partitions, Group: l.sub.group.ID,
		Granted: l.sentCredit, Refresh: l.confirmed, Taken: l.sentTaken, Returned: l.returnsInFlight,
		Extended: l.extended, Member: l.sub.Member(),
	}
	if m.Member.ID != 0 {
		m.Claims, m.Takers = l.claims, l.takers(l.confirmedTaken, m.Taken)
		m.ClientSilent = m.Member.Roams() && l.sub.clientSilent()
	}
	if l.sub.window > 0 {
		m.Window = uint32(max(1, l.sub.window/len(l.sub.ranges)))
		m.Ranges, m.Sent = uint32(len(l.sub.ranges)), l.sub.sent
	}
	if l.sub.manager.store.Level() >= command.TakenLevel {
		m.Heartbeat = l.sub.heartbeat
	}
	l.extended, l.claims = nil, nil
	body := m.Append(nil)
	l.sub.mu.Unlock()
	l.sub.manager.peers.Call(l.leader, wire.MethodSessionOpen, l.at, body, timeout, func(b []byte, err error) {
		var response wire.SessionOpened
		if err == nil {
			err = response.Decode(b)
		}
		if err == nil {
			l.handleOpened(&m, &response)
		}
		done(err)
	})
}

// handleOpened processes the leader's response to sendRefresh, which confirms the session. The
// response holds the sequence number of the next delivery. If deliveries are paused, it also says
// why.
func (l *rangeSubscription) handleOpened(request *wire.SessionOpen, m *wire.SessionOpened) {
	l.sub.mu.Lock()
	defer l.sub.mu.Unlock()
	if l.id == request.Session {
		l.confirmed, l.returnsInFlight, l.confirmedTaken = true, nil, request.Taken
		l.settleReceipts(request.Taken, true)
		l.respondedAt = l.sub.manager.store.Clock().Mono()
		l.sub.manager.leaderRespondedAt.Store(int64(l.respondedAt))
		if request.Member.ID == 0 {
			l.forgetRecorded(request.Taken)
		} else {
			l.forgetRecorded(m.Recorded)
		}
		l.sub.stale = l.sub.stale || m.Stale
		l.missed(m.Next)
		if request.Granted > m.Next {
			// An older leader does not say whether deliveries follow, so its next response decides.
			undecided := l.sub.manager.store.Level() < command.SupplyLevel && request.Granted > l.confirmedCredit
			l.noteSupply(m.More || undecided)
		}
		l.confirmedCredit = request.Granted
		if l.sub.limited != m.Limited {
			l.sub.limited, l.sub.limitsChanged = m.Limited, true
			l.sub.poke()
		}
		if m.Answers > l.answers && len(l.sub.ranges) > 1 { // the other ranges learn of the progress
			l.sub.heartbeat, l.answers = l.sub.heartbeat+m.Answers-l.answers, m.Answers
		}
		if l.pause != m.Pause {
			l.pause = m.Pause
			l.sub.poke()
		}
	}
}
