package events

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Subscription receives a topic's due events as one member of a group. It holds a
// hand-out session at the orderer of each of the topic's ranges and opens it anew when
// the orderer changes. Safe for concurrent use.
type Subscription struct {
	gateway *Gateway
	topic   catalogue.Topic
	group   catalogue.Group
	running context.Context // of the lanes
	cancel  context.CancelFunc
	done    sync.WaitGroup // for the lanes to end

	mu          sync.Mutex
	ranges      []*rangeSubscription // more when a range is split
	credit      int                  // deliveries that the client has asked for and not got
	owed        []*rangeSubscription // which get the next credits: as many as the client has used
	starved     int                  // the first of them had to turn an event away
	queue       []queued             // arrived here, not yet passed to the client
	passed      []run                // passed to the client, not yet taken by its application
	sending     int                  // bytes that Next returned last, held until it is called again
	average     int                  // bytes of a delivery, about, as of late
	err         error                // the subscription is over
	pause       wire.Pause           // as Next has told
	assumeTaken bool                 // the client does not tell what its application takes
	heartbeat   uint64               // rises when the application takes an event, or asks for more time
	changed     chan struct{}        // capacity 1: something to look at
}

// queued is a delivery of its lane's present session.
type queued struct {
	from     *rangeSubscription
	number   uint64
	delivery wire.Delivery
	bytes    int // held for it
	at       clock.Mono
}

// run is a series of deliveries of one session.
type run struct {
	from    *rangeSubscription
	session uint64
	numbers wire.Numbers
}

const (
	sessionRefresh = time.Second
	// prefetchHold limits how long an event waits here for a client without credit. Then it goes
	// back to its group, where another member may have nothing to do.
	prefetchHold = 20 * time.Millisecond
	// refreshTimeout limits how long a session goes on while its orderer does not answer. It is well
	// below the time after which the orderer ends the session.
	refreshTimeout = 3 * time.Second
	// firstAverage is the assumed weight of a delivery before the first one.
	firstAverage = 4 << 10
	// queuedOverhead is about the memory that a delivery in the queue needs beside its event.
	queuedOverhead = 192
)

// Subscribe joins a group of a topic. It creates the group if there is none. One that exists must
// have the policy that as asks for.
func (g *Gateway) Subscribe(ctx context.Context, topic, group string, as NewGroup) (*Subscription, error) {
	t, err := g.topic(ctx, topic)
	if err != nil {
		return nil, err
	}
	for {
		s, err := g.subscribeTo(ctx, t, group, as)
		if err == nil {
			return s, nil
		}
		if t, err = g.renew(ctx, &t, err); err != nil {
			return nil, err
		}
	}
}

func (g *Gateway) subscribeTo(
	ctx context.Context, t catalogue.Topic, group string, as NewGroup,
) (*Subscription, error) {
	joined, _, err := g.EnsureGroup(ctx, &t, group, as)
	if err != nil {
		return nil, err
	}
	if err := as.Policy.Differs(&joined.Policy); err != nil {
		return nil, err
	}
	ranges, err := g.byRange(ctx, &t)
	if err != nil {
		return nil, err
	}
	return g.subscribe(t, joined, ranges), nil
}

// subscribe opens a lane to each range of a topic, given by its partitions.
func (g *Gateway) subscribe(t catalogue.Topic, group catalogue.Group, ranges [][]base.Partition) *Subscription {
	s := &Subscription{gateway: g, topic: t, group: group, average: firstAverage, changed: make(chan struct{}, 1)}
	s.running, s.cancel = context.WithCancel(context.Background())
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, partitions := range ranges {
		s.startRange(&rangeSubscription{sub: s, partitions: partitions, wake: make(chan struct{}, 1)})
	}
	return s
}

// startRange adds a lane. The caller holds mu.
func (s *Subscription) startRange(l *rangeSubscription) {
	s.ranges = append(s.ranges, l)
	s.done.Go(func() { l.run(s.running) })
}

// Topic returns the topic.
func (s *Subscription) Topic() catalogue.Topic { return s.topic }

// Group returns the group.
func (s *Subscription) Group() catalogue.Group { return s.group }

// Grant allows Next to return n more deliveries.
func (s *Subscription) Grant(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.credit += n
	starved := s.starved > 0
	// First replace the credit that each lane has used. The lanes share the rest evenly.
	for n > 0 && len(s.owed) > 0 {
		s.owed[0].grant(1)
		s.owed = s.owed[1:]
		s.starved = max(0, s.starved-1)
		n--
	}
	for i, l := range s.ranges {
		share := n / len(s.ranges)
		if i < n%len(s.ranges) {
			share++
		}
		l.grant(share)
	}
	if !starved {
		s.offer()
	} else { // a range whose event was turned away goes first, or nearer ones would always be quicker
		time.AfterFunc(prefetchHold, func() {
			s.mu.Lock()
			defer s.mu.Unlock()
			s.offer()
		})
	}
	s.poke()
}

// SetDemand allows Next to return n deliveries in all, whatever was granted before. With 0, what
// comes meanwhile goes back to the group. It is for clients that ask anew each time, in place of
// Grant.
func (s *Subscription) SetDemand(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.release()
	s.credit, s.owed, s.starved = n, nil, 0
	for _, l := range s.ranges {
		l.grant((n+len(s.ranges)-1)/len(s.ranges) - l.unusedCredit - l.held)
	}
	if n == 0 && len(s.queue) > 0 {
		time.AfterFunc(prefetchHold, s.giveBack)
	}
	s.poke()
}

// offer lets every lane hand out one event, so that a client with few credits hears of every
// partition. What comes when the client has used them waits for a moment, and is turned away. The
// caller holds mu.
func (s *Subscription) offer() {
	if s.credit <= len(s.queue) {
		return // others can use the events
	}
	for _, l := range s.ranges {
		l.grant(1 - l.unusedCredit - l.held)
	}
}

func (s *Subscription) poke() {
	select {
	case s.changed <- struct{}{}:
	default:
	}
}

// Next waits for at least one delivery and returns as many as the credits allow. It returns none
// when Pause has changed.
func (s *Subscription) Next(ctx context.Context) ([]wire.Delivery, error) {
	for {
		out, err := s.take()
		if len(out) > 0 || err != nil || s.pauseChanged() {
			return out, err
		}
		select {
		case <-ctx.Done():
			return nil, fault.Wrap(fault.Cancelled, ctx.Err(), "the caller went away")
		case <-s.changed:
		}
	}
}

// Pause says why the group gets nothing new of some partition.
func (s *Subscription) Pause() wire.Pause {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.pause
}

func (s *Subscription) pauseChanged() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := wire.NotPaused
	for _, l := range s.ranges {
		now = max(now, l.pause)
	}
	changed := now != s.pause
	s.pause = now
	return changed
}

func (s *Subscription) take() ([]wire.Delivery, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.release()
	n := min(s.credit, len(s.queue))
	if n == 0 {
		return nil, s.err
	}
	out := make([]wire.Delivery, n)
	for i := range out {
		q := &s.queue[i]
		out[i] = q.delivery
		s.owed = append(s.owed, q.from)
		s.sending += q.bytes
		s.pass(q)
		q.from.passed = q.number + 1
		if q.from.held--; q.from.allowed() > q.from.sentCredit {
			q.from.poke()
		}
	}
	clear(s.queue[:n])
	s.queue = s.queue[n:]
	s.credit -= n
	return out, nil
}

// pass notes that the client gets a delivery. The caller holds mu.
func (s *Subscription) pass(q *queued) {
	if n := len(s.passed); n > 0 {
		last := &s.passed[n-1]
		if last.from == q.from && last.session == q.from.id && last.numbers.To == q.number {
			last.numbers.To++
			return
		}
	}
	s.passed = append(s.passed, run{q.from, q.from.id, wire.Numbers{From: q.number, To: q.number + 1}})
}

// AssumeTaken says that the client does not tell what its application takes. So the time to ack
// runs as soon as Next returns a delivery.
func (s *Subscription) AssumeTaken() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.assumeTaken = true
}

// Taken says that the client's application has taken the next n deliveries that Next returned.
// From then on the time to ack them runs.
func (s *Subscription) Taken(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.heartbeat += uint64(n)
	for n > 0 && len(s.passed) > 0 {
		first := &s.passed[0]
		k := min(uint64(n), first.numbers.To-first.numbers.From)
		first.numbers.From += k
		n -= int(k)
		if l := first.from; l.id == first.session {
			l.taken = first.numbers.From
		}
		if first.numbers.From == first.numbers.To {
			s.passed = s.passed[1:]
		}
	}
}

// Extend asks the orderer for more time to ack deliveries of a partition.
func (s *Subscription) Extend(p base.Partition, positions []base.Position, by time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.heartbeat++
	for _, l := range s.ranges {
		if !slices.Contains(l.partitions, p) {
			continue
		}
		for _, pos := range positions {
			l.extended = append(l.extended, wire.Extension{Partition: p, Position: pos, ByMS: by.Milliseconds()})
		}
		l.poke()
	}
}

// release frees the memory of the deliveries that the client has received. The caller holds mu.
func (s *Subscription) release() {
	s.gateway.opts.Deliveries.Put(s.sending)
	s.sending = 0
}

// giveBack returns deliveries to the group that have waited too long for credit. Their ranges get
// the next credits.
func (s *Subscription) giveBack() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.credit > 0 {
		return
	}
	now, n := s.gateway.store.Clock().Mono(), 0
	for n < len(s.queue) && now.Sub(s.queue[n].at) >= prefetchHold {
		q := &s.queue[n]
		n++
		s.gateway.opts.Deliveries.Put(q.bytes)
		q.from.held--
		q.from.returnWithoutCredit(q.number, q.number+1)
		if s.starved < len(s.owed) {
			s.owed[s.starved] = q.from
			s.starved++
		}
		if plant.On(plant.SessionOfOneEvent) {
			q.from.over = true
		}
	}
	clear(s.queue[:n])
	s.queue = s.queue[n:]
}

func (s *Subscription) fail(err error) {
	s.mu.Lock()
	if s.err == nil {
		s.err = err
	}
	s.mu.Unlock()
	s.poke()
}

// Close returns all unacked deliveries to the group at once. Those that the application has not
// taken don't count.
func (s *Subscription) Close() {
	s.fail(fault.New(fault.Cancelled, "the subscription was closed"))
	s.cancel()
	s.done.Wait()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.release()
}
