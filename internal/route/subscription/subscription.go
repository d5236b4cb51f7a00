package subscription

import (
	"cmp"
	"container/list"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Subscription receives a topic's due events as one member of a consumer group. It holds a delivery
// session with the leader of each of the topic's ranges, and reopens a session when its leader
// changes. It is safe for concurrent use.
type Subscription struct {
	manager  *Manager
	topic    catalogue.Topic
	group    catalogue.Group
	identity Identity
	returns  bool            // the client chose the member's ID, so it can claim its events through another node
	window   int             // see Scope.Window
	running  context.Context // context of the rangeSubscription goroutines
	cancel   context.CancelFunc
	done     sync.WaitGroup // waits for the rangeSubscription goroutines to exit

	callerTraces bool // see Scope.CallerTraces

	mu            sync.Mutex
	ranges        []*rangeSubscription // one per range; grows when a range is split
	credit        int                  // deliveries that the client has requested but not received
	queue         []queued             // received from a leader, not yet passed to the client
	passed        uint64               // number of deliveries sent to the client
	taken         uint64               // how many of those its application has started to process
	reportDue     bool                 // a timer will make the ranges report what has been taken
	released      bool                 // the member has left, so its events return to the group
	releasing     bool                 // each range runs ensureReleased, in place of its session
	limited       bool                 // see Limited
	limitsChanged bool                 // Next has yet to report that
	reserved      int                  // bytes reserved for deliveries that are buffered or being sent
	sending       int                  // the part of that for the deliveries that Next last returned
	average       int                  // moving average of the size of a delivery, in bytes
	latestSize    int                  // the average in the latest batch alone, or 0
	err           error                // set once the subscription has ended
	congested     error                // see takeCongestion
	stale         bool                 // a leader has reported wire.SessionOpened.Stale
	pause         wire.Pause           // the pause state that Next last reported
	assumeTaken   bool                 // the client never reports when its application starts to process an event
	heartbeat     uint64               // increases when the application takes an event, extends a deadline or is idle
	extensions    uint32               // calls of Extend that have had a sequence number
	sent          uint64               // deliveries sent to the client of a subscription with a window
	pingedAt      clock.Mono           // when the client last sent a ping, or 0
	changed       chan struct{}        // wakes up Next; capacity 1
	polls         list.List            // the wake channels of the waiting polls, oldest first
	turnEnded     chan struct{}        // see nextTurnEnd; nil if no poll waits for that
	idleSince     clock.Mono           // when the last poll ended
}

// queued is a delivery that is waiting to be passed to the client. It always belongs to the session
// that is currently open with its range.
type queued struct {
	from     *rangeSubscription
	number   uint64
	delivery wire.Delivery
	bytes    int // memory reserved for the delivery
	at       clock.Mono
}

const (
	// prefetchHold is how long the gateway buffers a delivery while the client has no flow-control
	// credit. After that time, the gateway returns the delivery to the consumer group, so that
	// another member can process the event.
	prefetchHold = 20 * time.Millisecond
	// firstAverage is the initial estimate of a delivery's size in bytes, used until a delivery has
	// arrived.
	firstAverage = 4 << 10
	// queuedOverhead is the approximate memory size of a queued delivery in bytes, excluding its
	// event.
	queuedOverhead = 192
)

// Scope restricts a subscription. The zero value does not.
type Scope struct {
	Identity
	Partition *base.Partition // nil means all; it must exist
	// Window, if not 0, limits the deliveries that are neither acked nor failed, whichever node
	// receives the acks. It is divided among the ranges, and each gets at least one. The caller
	// must first call CheckWindows.
	Window int
	// CallerTraces is set if the caller creates the spans of deliveries with StartSpan. Otherwise
	// Next does.
	CallerTraces bool
}

// Start subscribes a member of a group to a topic. ranges[i] lists the partitions of the topic's
// i-th range.
func (m *Manager) Start(
	t catalogue.Topic, group catalogue.Group, ranges [][]base.Partition, in Scope,
) *Subscription {
	s := &Subscription{
		manager: m, topic: t, group: group, window: in.Window, callerTraces: in.CallerTraces, average: firstAverage,
		changed: make(chan struct{}, 1), identity: in.Identity, returns: in.ID != 0,
	}
	if s.identity.Held = nil; !s.returns {
		s.identity.ID = m.newMemberID()
	}
	s.limited = group.Policy.LimitsGroup()
	s.running, s.cancel = context.WithCancel(context.Background())
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, partitions := range ranges {
		l := &rangeSubscription{sub: s, partitions: partitions, wake: make(chan struct{}, 1)}
		for _, c := range in.Held {
			if slices.Contains(partitions, c.Partition) {
				l.pass(c, 0, in.Name)
			}
		}
		s.startRange(l)
	}
	s.taken = s.passed
	return s
}

// startRange adds a rangeSubscription and starts its goroutine. The caller holds mu.
func (s *Subscription) startRange(l *rangeSubscription) {
	l.startedAt = s.manager.store.Clock().Mono()
	s.ranges = append(s.ranges, l)
	if s.releasing {
		s.manager.background.start(l.ensureReleased)
		return
	}
	s.done.Go(func() { l.run(s.running) })
}

// Topic returns the catalogue record of the subscribed topic.
func (s *Subscription) Topic() catalogue.Topic { return s.topic }

// Group returns the catalogue record of the subscription's consumer group.
func (s *Subscription) Group() catalogue.Group { return s.group }

// Grant allows Next to return n more deliveries.
func (s *Subscription) Grant(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.credit += n
	s.divideCredits()
	s.poke()
}

// Refuse withdraws the subscription's credits, so that further deliveries return to the group.
func (s *Subscription) Refuse() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.release()
	s.credit = 0
	s.giveBackSoon()
}

// poke wakes the poll that is first in line, or else Next. The caller must hold mu.
func (s *Subscription) poke() {
	if first := s.polls.Front(); first != nil {
		signal(first.Value.(chan struct{}))
	} else {
		signal(s.changed)
	}
}

// signal wakes one receiver of a channel whose capacity is 1.
func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// Next waits for at least one delivery, and returns as many deliveries as the flow-control credits
// allow. It also returns when the result of Pause or Limited changes. In that case, the list can be
// empty.
func (s *Subscription) Next(ctx context.Context) ([]wire.Delivery, error) {
	for {
		out, err := s.take()
		if len(out) > 0 || err != nil || s.pauseChanged() {
			s.traceDeliveries(out)
			return out, err
		}
		select {
		case <-ctx.Done():
			return nil, fault.Wrap(fault.Cancelled, ctx.Err(), "the request was cancelled")
		case <-s.changed:
		}
	}
}

// Pause reports whether any partition has paused the delivery of new events to the group, or this
// node lacks the memory for them. It returns the reason for the pause, or wire.NotPaused.
func (s *Subscription) Pause() wire.Pause {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.pause
}

func (s *Subscription) pauseChanged() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	byLeaders, byGateway := wire.NotPaused, wire.NotPaused
	for _, l := range s.ranges {
		byLeaders = max(byLeaders, l.pause)
		if l.memory != memoryAvailable {
			byGateway = wire.MemoryFull
		}
	}
	now := cmp.Or(byLeaders, byGateway)
	changed := now != s.pause || s.limitsChanged
	s.pause, s.limitsChanged = now, false
	return changed
}

func (s *Subscription) take() ([]wire.Delivery, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.release()
	n := min(s.credit, len(s.queue))
	if n == 0 {
		s.divideCredits()
		return nil, s.err
	}
	if s.credit -= n; s.assumeTaken {
		s.reportTakenSoon()
	}
	if n < len(s.queue) {
		s.giveBackSoon()
	}
	for i := range n {
		s.sending += s.queue[i].bytes
	}
	return s.dequeue(n, s.identity.Name), nil
}

// dequeue passes the first n buffered deliveries to the named client. The caller must hold mu.
func (s *Subscription) dequeue(n int, name string) []wire.Delivery {
	out := make([]wire.Delivery, n)
	for i := range out {
		q := &s.queue[i]
		out[i] = q.delivery
		q.from.pass(ClaimOf(&q.delivery), q.number, name)
		if q.from.held--; q.from.allowed() > q.from.sentCredit || q.from.throttle != nil {
			q.from.poke()
		}
	}
	clear(s.queue[:n])
	s.queue = s.queue[n:]
	return out
}

// AssumeTaken declares that the client does not report when its application starts to process an
// event. The ack deadline of a delivery then starts as soon as Next returns the delivery.
func (s *Subscription) AssumeTaken() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.assumeTaken = true
}

// InFlight asks the leader whether the group still waits for an ack or nack of a delivered event.
// It does not if the event was cancelled, the group was reset, or the delivery's session has ended.
func (s *Subscription) InFlight(ctx context.Context, d *wire.Delivery) (bool, error) {
	reply, err := s.manager.router.DeliveryStatuses(ctx, findDelivered(d))
	return slices.ContainsFunc(reply.Flights, func(f wire.Flight) bool { return f.Group == s.group.ID }), err
}

// Reread reads a delivered event from its partition again. It returns nil if retention has deleted
// the event.
func (s *Subscription) Reread(ctx context.Context, d *wire.Delivery) (*timeline.Event, error) {
	reply, err := s.manager.router.ReadEvents(ctx, findDelivered(d))
	if err != nil || reply.Found == nil {
		return nil, err
	}
	return &reply.Found.Event, nil
}

func findDelivered(d *wire.Delivery) *wire.EventRead {
	p := d.Partition
	return &wire.EventRead{
		Topic: p.Topic, From: p.Partition, To: p.Partition + 1, Find: &timeline.Ref{Position: d.Event.Position},
	}
}

// release frees the memory of the deliveries that the client has received. The caller holds mu.
func (s *Subscription) release() {
	s.free(s.sending)
	s.sending = 0
}

// giveBackSoon schedules giveBack for a surplus of deliveries. The caller must hold mu.
func (s *Subscription) giveBackSoon() {
	hold := prefetchHold
	if s.limited { // A delivery occupies a part of the limit.
		hold = 0
	} else if s.identity.Polls() { // Once the polls have stopped, other nodes' clients must not wait.
		hold -= min(s.manager.store.Clock().Mono().Sub(s.idleSince), hold)
	}
	time.AfterFunc(hold, s.giveBack)
}

// giveBack returns buffered deliveries to the consumer group if the client has granted no credit
// for them within prefetchHold.
func (s *Subscription) giveBack() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.credit > 0 {
		return
	}
	now, n := s.manager.store.Clock().Mono(), 0
	unwanted := s.limited || s.identity.Polls() && now.Sub(s.idleSince) >= prefetchHold
	for n < len(s.queue) && (unwanted || now.Sub(s.queue[n].at) >= prefetchHold) {
		q := &s.queue[n]
		n++
		s.free(q.bytes)
		q.from.held--
		q.from.returnWithoutCredit(q.number, q.number+1)
	}
	clear(s.queue[:n])
	s.queue = s.queue[n:]
}

func (s *Subscription) fail(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err == nil {
		s.err = err
	}
	s.poke()
}

// Close ends the subscription and immediately returns all unacked deliveries to the group.
// Deliveries that the application has not started to process do not count as attempts.
func (s *Subscription) Close() { s.end(true) }

// Detach ends the subscription because this node cannot continue it. Unlike Close, it leaves the
// unacked deliveries to clients that poll, and to a client that can claim them through another
// node.
func (s *Subscription) Detach() { s.end(!s.returns && !s.identity.Polls()) }

func (s *Subscription) end(release bool) {
	s.mu.Lock()
	first := !s.released
	s.released = s.released || release
	s.mu.Unlock()
	s.fail(fault.New(fault.Cancelled, "the subscription was closed"))
	s.cancel()
	s.done.Wait()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.release()
	m := s.Member()
	mayHoldEvents := s.passed > 0 || m.Reconnects > 0
	if first && release && m.Roams() && mayHoldEvents {
		s.releasing = true
		for _, l := range s.ranges {
			s.manager.background.start(l.ensureReleased)
		}
	}
}
