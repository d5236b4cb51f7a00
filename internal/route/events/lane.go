package events

import (
	"context"
	"math"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// rangeSubscription keeps a session at the orderer of one range. Its goroutine opens, refreshes and closes the
// session; the store calls Deliver and End.
type rangeSubscription struct {
	sub        *Subscription
	partitions []base.Partition // ascending
	wake       chan struct{}

	// Of the session. Only the lane's goroutine uses them.
	at     base.RangeID
	leader base.NodeID

	// Guarded by sub.mu.
	unusedCredit int         // credit that the range has not used
	held         int         // number of deliveries in sub.queue that came through this lane
	memory       memoryState // memory for deliveries that wait
	sessionState
}

// memoryState says how much of the share of memory is left for a lane.
type memoryState uint8

const (
	memoryAvailable memoryState = iota
	memoryProbing               // none was left: the lane asks for one delivery, to try
	memoryExhausted             // none is left: the lane gives no more credit before the next refresh
)

// sessionState is the state of one session.
type sessionState struct {
	id              uint64           // 0: none
	confirmed       bool             // the orderer has answered at least once
	over            bool             // the session must be closed
	granted         uint64           // since it opened
	sentCredit      uint64           // the part of granted that the orderer knows
	received        uint64           // number of the next delivery
	passed          uint64           // the client gets all below this number
	taken           uint64           // its application has taken all below this number
	returned        []wire.Numbers   // go back to the group; not sent to the orderer yet
	returnsInFlight []wire.Numbers   // the same, sent and not answered
	extended        []wire.Extension // not sent yet
	pause           wire.Pause
}

func (l *rangeSubscription) poke() {
	select {
	case l.wake <- struct{}{}:
	default:
	}
}

// grant adds credit. The caller holds sub.mu.
func (l *rangeSubscription) grant(n int) {
	if n > 0 {
		l.unusedCredit += n
		l.granted += uint64(n)
		l.poke()
	}
}

// giveBack returns deliveries to the group that the client did not get. Their credit serves other
// ones. The caller holds sub.mu.
func (l *rangeSubscription) giveBack(from, to uint64) {
	l.returnWithoutCredit(from, to)
	l.granted += to - from
}

// returnWithoutCredit returns deliveries to the group for which the client has no credit. The caller holds
// sub.mu.
func (l *rangeSubscription) returnWithoutCredit(from, to uint64) {
	if n := len(l.returned); n > 0 && l.returned[n-1].To == from {
		l.returned[n-1].To = to
	} else {
		l.returned = append(l.returned, wire.Numbers{From: from, To: to})
	}
	l.poke()
}

// missed notes that the orderer has sent all deliveries below next: those that have not arrived
// were lost. The caller holds sub.mu.
func (l *rangeSubscription) missed(next uint64) {
	if next > l.received {
		if !plant.On(plant.LossUnseen) {
			l.giveBack(l.received, next)
		}
		l.received = next
	}
}

// allowed returns the part of granted that the orderer may know. Only as many deliveries may wait
// for a slow client as fit into the lane's part of the memory, judged by the weight of the latest
// ones; but always one, unless there was no memory for the last. The caller holds sub.mu.
func (l *rangeSubscription) allowed() uint64 {
	share := l.sub.gateway.opts.Deliveries
	if share == nil {
		return l.granted
	}
	may := l.received - uint64(l.held)
	switch l.memory {
	case memoryExhausted:
		return l.sentCredit
	case memoryProbing:
		may++
	default:
		budget := min(max(share.Limit()/32, 64<<10), 4<<20)
		may += uint64(max(1, budget/int64(l.sub.average)))
	}
	return max(l.sentCredit, min(l.granted, may))
}

// weigh returns the weight of each delivery and their sum, and updates the average. The caller
// holds sub.mu.
func (s *Subscription) weigh(deliveries []wire.Delivery) (each []int, sum int) {
	each = make([]int, len(deliveries))
	for i := range deliveries {
		each[i] = queuedOverhead + deliveries[i].Event.Weight()
		sum += each[i]
	}
	s.average = max(sum/len(each), (7*s.average+sum/len(each))/8)
	return each, sum
}

// sessionSink takes the deliveries of one session. It may get some after the session's end.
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
		return // late: the lane has given it back already
	}
	l.missed(first)
	each, sum := s.weigh(deliveries)
	n := len(deliveries)
	if !s.gateway.opts.Deliveries.Take(sum) {
		n = 0
		for n < len(deliveries) && s.gateway.opts.Deliveries.Take(each[n]) {
			n++
		}
	}
	now := s.gateway.store.Clock().Mono()
	for i := range n {
		s.queue = append(s.queue, queued{
			from: l, number: first + uint64(i), delivery: deliveries[i], bytes: each[i], at: now,
		})
	}
	l.received += uint64(n)
	l.unusedCredit -= n
	l.held += n
	l.memory = memoryAvailable
	if n < len(deliveries) {
		l.memory = memoryExhausted
		l.over = plant.On(plant.LaneSpins)
		l.missed(first + uint64(len(deliveries)))
	}
	if s.credit == 0 {
		time.AfterFunc(prefetchHold, s.giveBack)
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

// reopenDelay is the pause after a session could not be opened.
const reopenDelay = 100 * time.Millisecond

// run keeps a session open until ctx ends or the topic is deleted.
func (l *rangeSubscription) run(ctx context.Context) {
	restored := false
	for ctx.Err() == nil {
		err := l.openSession(ctx)
		if err == nil {
			l.keepAlive(ctx)
		}
		l.close()
		if err == nil {
			continue
		}
		if gone := l.sub.gateway.topicGone(ctx, &l.sub.topic, err); fault.KindOf(gone) == fault.NotFound &&
			gone != err {
			l.sub.fail(gone)
			return
		} else if fault.KindOf(err) == fault.NotFound && !restored {
			// A deleted group leaves a tombstone in each partition, so this cannot bring it back.
			restored = l.sub.gateway.restoreCursors(ctx, &l.sub.topic, l.sub.group) == nil
		} else if fault.KindOf(err) == fault.NotFound {
			l.sub.fail(groupDeleted(l.sub.group.Name))
			return
		}
		select {
		case <-ctx.Done():
		case <-time.After(reopenDelay):
		}
	}
}

// openSession opens a session at the orderer of the range that holds the lane's partitions. Each
// try has a session of its own.
func (l *rangeSubscription) openSession(ctx context.Context) error {
	g := l.sub.gateway
	ctx, cancel := g.router.Bound(ctx)
	defer cancel()
	return g.router.Do(ctx, &router.Request{Span: base.PointSpan(l.key(0)),
		Task: router.Attempt(func(q *router.Request) {
			l.close()
			l.splitOff(q.Route().Desc.Span)
			l.newSession(q.Route().Desc.Range, q.Leader())
			l.sendRefresh(min(q.Left(), g.opts.Attempt), q.HandleResponse)
		})})
}

// key returns the key of the lane's i-th partition.
func (l *rangeSubscription) key(i int) []byte {
	return keys.Partition(base.PartitionID{Topic: l.sub.topic.ID, Partition: l.partitions[i]})
}

// splitOff leaves the partitions that lie beyond the lane's range, which was split, to a lane of their
// own.
func (l *rangeSubscription) splitOff(own base.Span) {
	for i := range l.partitions {
		if own.ContainsKey(l.key(i)) {
			continue
		}
		rest := &rangeSubscription{sub: l.sub, partitions: l.partitions[i:], wake: make(chan struct{}, 1), unusedCredit: 1}
		l.partitions = l.partitions[:i]
		l.sub.mu.Lock()
		defer l.sub.mu.Unlock()
		l.sub.startRange(rest)
		return
	}
}

// keepAlive refreshes the session until it must be opened anew.
func (l *rangeSubscription) keepAlive(ctx context.Context) {
	now := l.sub.gateway.store.Clock().Mono
	refresh := time.NewTicker(sessionRefresh)
	defer refresh.Stop()
	var retry <-chan time.Time // when the last refresh failed
	for lastResponse := now(); ; {
		select {
		case <-ctx.Done():
			return
		case <-retry:
		case <-refresh.C:
			l.probeMemory()
		case <-l.wake:
			if over, needsRefresh := l.pendingWork(); over {
				return
			} else if !needsRefresh {
				continue
			}
		}
		result := make(chan error, 1)
		l.sendRefresh(l.sub.gateway.opts.Attempt, func(err error) { result <- err })
		select {
		case <-ctx.Done():
			return
		case err := <-result:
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

// shouldRetryRefresh says whether a session goes on although its orderer has not answered for a while: the
// node may be slow, or the connection was lost for a moment, and no other node orders the range.
func (l *rangeSubscription) shouldRetryRefresh(err error, sinceResponse time.Duration) bool {
	r := l.sub.gateway.router
	rt, ok := r.Known(l.key(0))
	return fault.KindOf(err) == fault.Unavailable && sinceResponse < refreshTimeout && ok && r.Leader(rt) == l.leader
}

// newSession begins a session, of which the orderer does not know yet.
func (l *rangeSubscription) newSession(at base.RangeID, leader base.NodeID) {
	sink := &sessionSink{owner: l}
	l.at, l.leader = at, leader
	l.begin(sink, l.sub.gateway.store.Sessions().Open(sink))
}

// close closes the session, if there is one.
func (l *rangeSubscription) close() {
	if l.id == 0 {
		return
	}
	m := l.end()
	l.sub.gateway.peers.Call(l.leader, wire.MethodSessionClose, l.at, m.Append(nil), time.Second,
		func([]byte, error) {})
	l.sub.gateway.store.Sessions().Close(m.Session)
}

func (l *rangeSubscription) begin(sink *sessionSink, id uint64) {
	l.sub.mu.Lock()
	defer l.sub.mu.Unlock()
	sink.id = id
	l.sessionState = sessionState{id: id, granted: uint64(max(l.unusedCredit, 0))}
}

// end forgets the session, and returns what its orderer must know of it.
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
		s.gateway.opts.Deliveries.Put(q.bytes)
		l.held--
		l.unusedCredit++
		l.giveBack(q.number, q.number+1)
	}
	clear(s.queue[len(keep):])
	s.queue = keep
	m := wire.SessionClose{Session: l.id, Returned: append(l.returnsInFlight, l.returned...), Taken: l.taken}
	m.Returned = append(m.Returned, wire.Numbers{From: l.received, To: math.MaxUint64})
	if s.gateway.store.Level() < command.TakenLevel {
		m.Taken = wire.AllTaken
	}
	l.sessionState = sessionState{}
	return m
}

// probeMemory asks for one delivery, to see whether there is memory again.
func (l *rangeSubscription) probeMemory() {
	l.sub.mu.Lock()
	defer l.sub.mu.Unlock()
	if l.memory == memoryExhausted {
		l.memory = memoryProbing
	}
}

func (l *rangeSubscription) pendingWork() (over, needsRefresh bool) {
	l.sub.mu.Lock()
	defer l.sub.mu.Unlock()
	return l.over, l.allowed() > l.sentCredit || len(l.returned) > 0 || len(l.extended) > 0
}

// sendRefresh opens or refreshes the session: it sends the credit granted so far, how far the
// application has taken deliveries, and those that go back to the group. done must not block.
func (l *rangeSubscription) sendRefresh(timeout time.Duration, done func(error)) {
	l.sub.mu.Lock()
	l.sentCredit = l.allowed()
	l.returnsInFlight = append(l.returnsInFlight, l.returned...)
	l.returned = nil
	id := l.id
	m := wire.SessionOpen{
		Session: id, Topic: l.sub.topic.ID, Partitions: l.partitions, Group: l.sub.group.ID,
		Granted: l.sentCredit, Refresh: l.confirmed, Taken: l.taken, Returned: l.returnsInFlight,
		Extended: l.extended,
	}
	if l.sub.assumeTaken {
		m.Taken = l.passed
	}
	if l.sub.gateway.store.Level() >= command.TakenLevel {
		m.Heartbeat = l.sub.heartbeat
	}
	l.extended = nil
	body := m.Append(nil)
	l.sub.mu.Unlock()
	l.sub.gateway.peers.Call(l.leader, wire.MethodSessionOpen, l.at, body, timeout, func(b []byte, err error) {
		var m wire.SessionOpened
		if err == nil {
			err = m.Decode(b)
		}
		if err == nil {
			l.handleOpened(id, &m)
		}
		done(err)
	})
}

// handleOpened takes the orderer's answer: it knows the session, the number of its next delivery, and why
// there are no more.
func (l *rangeSubscription) handleOpened(session uint64, m *wire.SessionOpened) {
	l.sub.mu.Lock()
	defer l.sub.mu.Unlock()
	if l.id == session {
		l.confirmed, l.returnsInFlight = true, nil
		l.missed(m.Next)
		if l.pause != m.Pause {
			l.pause = m.Pause
			l.sub.poke()
		}
	}
}
