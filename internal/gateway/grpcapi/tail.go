package grpcapi

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const (
	// minPollInterval and maxPollInterval are the limits of the pause between two polls for due
	// events. The longer a poll takes, the longer the next pause is. This limits the cost of
	// polling.
	minPollInterval = 100 * time.Millisecond
	maxPollInterval = time.Second
	// keepaliveInterval is how long the stream of a client that follows a topic may stay idle.
	// After that time, the server sends an empty response if the next poll has no events for the
	// client.
	keepaliveInterval = 10 * time.Second
)

// tails holds one poller for each topic that clients follow through this node. Such a poller is
// called a tail. All clients that follow the same topic share it.
type tails struct {
	mu      sync.Mutex
	byTopic map[base.TopicID]*tail
}

// tail is the shared poller of a topic. It polls for due events as long as any client follows the
// topic. It never waits for a slow client, and keeps only the most recent result. If a client
// misses a result, the server polls separately for that client until it has caught up.
type tail struct {
	clients int // guarded by tails.mu
	stop    context.CancelFunc
	last    atomic.Pointer[pollResult]
}

// pollResult is the result of one poll. It holds all of the topic's events between the positions in
// the fields `from` and `next`.
type pollResult struct {
	from, next events.Mark
	due        []timeline.Listed
	bytes      int           // total size of the events
	err        error         // set if the poll failed, which ends the tail
	superseded chan struct{} // closed when a newer result is available
}

// errCountReached ends the stream of a client that follows a topic. It means that the client has
// received as many events as it requested.
var errCountReached = errors.New("the requested number of events has been sent")

// follow streams events as they fall due, until ctx is cancelled or an error occurs. If the request
// limits the number of events, follow returns errCountReached when it reaches that limit.
func (s *eventsServer) follow(
	ctx context.Context, topic string, from events.Mark, what events.Replay,
	send func(*almanacv1.EventsReplayResponse) error,
) error {
	limited, lastSent := what.Count > 0, time.Time{}
	sendEvents := func(e []*almanacv1.StoredEvent, next events.Mark) error {
		lastSent = time.Now()
		return send(&almanacv1.EventsReplayResponse{Events: e, Token: resumeToken(next), GoneMs: next.GoneMS})
	}
	pass := func(found []timeline.Listed, next events.Mark) error {
		for i := range found {
			// Give each event its own resume token. A client that disconnects in the middle of a
			// page can then resume without missing or repeating an event.
			behind := next
			if i+1 < len(found) {
				behind.Place = found[i+1].Place()
			}
			if err := sendEvents([]*almanacv1.StoredEvent{storedEvent(&found[i])}, behind); err != nil {
				return err
			}
		}
		from = next
		if !limited {
			return nil
		}
		if what.Count -= len(found); what.Count == 0 {
			return errCountReached
		}
		return nil
	}
	err := s.pollDue(ctx, topic, from, what, pass)
	if err != nil {
		return err
	}
	t, leave := s.joinTail(topic, from)
	defer leave()
	for {
		last := t.last.Load()
		switch {
		case last.err != nil:
			err = last.err
		case from.Place.Compare(last.from.Place) < 0:
			err = s.pollDue(ctx, topic, from, what, pass)
		case from.Place.Compare(last.next.Place) < 0:
			err = s.forwardPoll(last, from, &what, pass)
		}
		// Send a keepalive if the stream has been idle or has sent nothing yet. The client thus
		// gets a resume token even before any event falls due.
		if err == nil && time.Since(lastSent) >= keepaliveInterval {
			err = sendEvents(nil, from)
		}
		if err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-last.superseded:
		}
	}
}

// pollDue reads the due events of a topic, starting at the given position, and passes them to the
// callback. It reserves memory for the events, and releases that memory when it returns.
func (s *eventsServer) pollDue(
	ctx context.Context, topic string, from events.Mark, what events.Replay,
	found func([]timeline.Listed, events.Mark) error,
) error {
	admitted := s.memory.Begin()
	defer admitted.Leave()
	if err := admitted.Hold(4 * timeline.MaxPageBytes); err != nil { // memory for one page of events
		return err
	}
	_, err := s.timeline.Follow(ctx, topic, from, what, found)
	return err
}

// forwardPoll passes the events from a shared poll to one client's callback. It skips events that
// precede the client's position or do not match its filter. It stops when the client has as many
// events as it requested.
func (s *eventsServer) forwardPoll(
	l *pollResult, from events.Mark, what *events.Replay, found func([]timeline.Listed, events.Mark) error,
) error {
	next := l.next
	var wanted []timeline.Listed
	for i := range l.due {
		e := &l.due[i]
		if e.Place().Compare(from.Place) < 0 || what.Partition != nil && *what.Partition != e.Partition ||
			!what.SelectsDue(&e.Event) {
			continue
		}
		if what.Count > 0 && len(wanted) == what.Count {
			next.Place = e.Place()
			break
		}
		wanted = append(wanted, *e)
	}
	// A slow client keeps these events in memory, so reserve memory for them.
	if len(wanted) > 0 {
		admitted := s.memory.Begin()
		defer admitted.Leave()
		if err := admitted.Hold(l.bytes); err != nil {
			return err
		}
	}
	return found(wanted, next)
}

// joinTail subscribes a client to the shared poller of a topic, which is called a tail. If the
// topic has no tail yet, joinTail starts one at the client's position. The caller must call the
// returned function when the client stops following the topic.
func (s *eventsServer) joinTail(topic string, from events.Mark) (t *tail, leave func()) {
	s.tails.mu.Lock()
	defer s.tails.mu.Unlock()
	if t = s.tails.byTopic[from.Topic]; t == nil {
		ctx, stop := context.WithCancel(s.stopping)
		t = &tail{stop: stop}
		// Start the new poller at this client's position, but no later than the current time. Other
		// clients will share the poller, so it must not start in the future.
		if reached := (timeline.Place{DueMS: s.node.OracleTime()}); from.Place.Compare(reached) > 0 {
			from.Place = reached
		}
		t.last.Store(&pollResult{from: from, next: from, superseded: make(chan struct{})})
		if s.tails.byTopic == nil {
			s.tails.byTopic = make(map[base.TopicID]*tail)
		}
		s.tails.byTopic[from.Topic] = t
		go s.runTail(ctx, topic, t)
	}
	t.clients++
	return t, func() {
		s.tails.mu.Lock()
		defer s.tails.mu.Unlock()
		if t.clients--; t.clients == 0 {
			t.stop()
			s.tails.remove(from.Topic, t)
		}
	}
}

// remove unregisters a topic's poller, so that the next client of the topic starts a new poller.
// The caller must hold t.mu.
func (t *tails) remove(id base.TopicID, ended *tail) {
	if t.byTopic[id] == ended {
		delete(t.byTopic, id)
	}
}

// runTail polls a topic and makes each result available to the clients that follow the topic. It
// runs until ctx is cancelled or a poll fails.
func (s *eventsServer) runTail(ctx context.Context, topic string, t *tail) {
	publish := func(l pollResult) {
		l.superseded = make(chan struct{})
		close(t.last.Swap(&l).superseded)
	}
	kept := s.memory.Begin() // memory reserved for the last poll result
	defer func() { kept.Leave() }()
	for from := t.last.Load().next; ; {
		began := time.Now()
		err := s.pollDue(ctx, topic, from, events.Replay{}, func(found []timeline.Listed, next events.Mark) error {
			l := pollResult{from: from, next: next, due: found}
			for i := range found {
				l.bytes += found[i].Weight()
			}
			held := s.memory.Begin()
			if err := held.Hold(l.bytes); err != nil {
				return err
			}
			publish(l)
			kept.Leave()
			from, kept = next, held
			return nil
		})
		if err != nil && ctx.Err() == nil {
			s.tails.mu.Lock()
			s.tails.remove(from.Topic, t)
			s.tails.mu.Unlock()
			publish(pollResult{err: err})
			return
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(min(max(minPollInterval, 4*time.Since(began)), maxPollInterval)):
		}
	}
}
