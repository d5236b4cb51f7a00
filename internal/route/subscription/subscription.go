package subscription

import (
	"context"
	"slices"
	"sync"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/session"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Subscription receives a topic's due events as one member of a consumer group. It holds a delivery
// session with the leader of each of the topic's ranges, and reopens a session when its leader
// changes. It is safe for concurrent use.
type Subscription struct {
	manager      *Manager
	topic        catalogue.Topic
	group        catalogue.Group
	name         string // see Identity.Name
	callerTraces bool   // see Scope.CallerTraces

	running context.Context // of the goroutines that execute rangeSubscription.run
	cancel  context.CancelFunc
	done    sync.WaitGroup // waits for those goroutines
	changed chan struct{}  // wakes Next; capacity 1

	// mu guards the following fields, and most of each rangeSubscription.
	mu         sync.Mutex
	state      state
	err        error // why the state is not stateActive
	subscriber session.Subscriber
	ranges     []*rangeSubscription // grows when a range is split
	credit     int                  // deliveries that the client has requested but not received
	reportDue  bool                 // a timer will make the ranges report what has been taken
	buffer     buffer
	polls      polls
	status     status
	health     health
}

// state only ever increases.
type state uint8

const (
	stateActive    state = iota
	stateDetached        // the subscription has ended, but the member keeps its events
	stateLeft            // the member has left, so its events return to the group
	stateReleasing       // in addition, each range runs ensureReleased in place of its session
)

// Scope restricts a subscription. The zero value does not.
type Scope struct {
	Identity
	Partitions []base.Partition // nil means all; they must be sorted, and exist
	// Window, if not 0, limits the deliveries that are neither acked nor failed, whichever node
	// receives the acks. It is divided among the ranges, and each gets at least one.
	Window int
	// CallerTraces is set if the caller creates the spans of deliveries with StartSpan. Otherwise
	// Next does.
	CallerTraces bool
}

// Start subscribes a member of a group to a topic. ranges[i] lists the partitions of the topic's
// i-th range.
func (m *Manager) Start(t catalogue.Topic, group catalogue.Group, ranges [][]base.Partition, in Scope) *Subscription {
	s := m.newSubscription(t, group, in)
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, partitions := range ranges {
		s.startRange(s.subscriber.NewMachine(partitions, in.Held, in.Name))
	}
	return s
}

// newSubscription returns a subscription without ranges.
func (m *Manager) newSubscription(t catalogue.Topic, group catalogue.Group, in Scope) *Subscription {
	s := &Subscription{
		manager:      m,
		topic:        t,
		group:        group,
		name:         in.Name,
		callerTraces: in.CallerTraces,
		changed:      make(chan struct{}, 1),
		subscriber: session.Subscriber{
			Topic: t.ID, Group: group.ID, Member: in.Member, Name: in.Name, Returns: in.ID != 0, Window: in.Window,
		},
		buffer: buffer{pool: m.opts.Deliveries, freed: m.memoryFreed, average: firstAverage},
		status: status{limited: group.Policy.LimitsGroup()},
	}
	if in.ID == 0 {
		s.subscriber.Member.ID = m.newMemberID()
	}
	s.running, s.cancel = context.WithCancel(context.Background())
	return s
}

// addRange adds a rangeSubscription without a goroutine. The caller must hold mu.
func (s *Subscription) addRange(machine *session.Machine) *rangeSubscription {
	r := &rangeSubscription{sub: s, machine: machine, wake: make(chan struct{}, 1), startedAt: s.now()}
	s.ranges = append(s.ranges, r)
	return r
}

// startRange adds a rangeSubscription and starts its goroutine. The caller must hold mu.
func (s *Subscription) startRange(machine *session.Machine) {
	r := s.addRange(machine)
	if s.state == stateReleasing {
		s.manager.background.start(r.ensureReleased)
		return
	}
	s.done.Go(func() { r.run(s.running) })
}

// Topic returns the catalogue record of the subscribed topic.
func (s *Subscription) Topic() catalogue.Topic { return s.topic }

// Group returns the catalogue record of the subscription's consumer group.
func (s *Subscription) Group() catalogue.Group { return s.group }

func (s *Subscription) now() clock.Mono { return s.manager.store.Clock().Mono() }

// isPolled reports whether the subscription serves polls instead of a stream.
func (s *Subscription) isPolled() bool { return s.subscriber.Member.Polls() }

// poke wakes the poll that is first in line, or else Next. The caller must hold mu.
func (s *Subscription) poke() {
	if first := s.polls.waiting.Front(); first != nil {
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
	if err != nil {
		return nil, err
	}
	if reply.Found == nil {
		return nil, nil
	}
	return &reply.Found.Event, nil
}

func findDelivered(d *wire.Delivery) *wire.EventRead {
	p := d.Partition
	return &wire.EventRead{
		Topic: p.Topic, From: p.Partition, To: p.Partition + 1, Find: &timeline.Ref{Position: d.Event.Position},
	}
}

// Close ends the subscription and immediately returns all unacked deliveries to the group.
// Deliveries that the application has not started to process do not count as attempts.
func (s *Subscription) Close() { s.end(stateLeft) }

// Detach ends the subscription because this node cannot continue it. Unlike Close, it leaves the
// unacked deliveries to clients that poll, and to a client that can claim them through another
// node.
func (s *Subscription) Detach() {
	if s.subscriber.Returns || s.isPolled() {
		s.end(stateDetached)
	} else {
		s.end(stateLeft)
	}
}

func (s *Subscription) end(to state) {
	before := s.advance(to, fault.New(fault.Cancelled, "the subscription was closed"))
	s.cancel()
	s.done.Wait()

	s.mu.Lock()
	defer s.mu.Unlock()
	s.buffer.freeSent()
	// Leaders keep the events of a roaming member until their deadlines, unless they learn that it
	// has left. The message that closed its session may have been lost.
	leavesNow := to == stateLeft && before < stateLeft
	if leavesNow && s.Member().Roams() && s.subscriber.MayHoldEvents() {
		s.state = stateReleasing
		for _, r := range s.ranges {
			s.manager.background.start(r.ensureReleased)
		}
	}
}

// advance raises the state, and returns the previous one. The client gets only the first reason.
func (s *Subscription) advance(to state, reason error) (before state) {
	s.mu.Lock()
	defer s.mu.Unlock()
	before = s.state
	if before == stateActive {
		s.err = reason
	}
	s.state = max(before, to)
	s.poke()
	return before
}
