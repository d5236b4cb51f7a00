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
	// minPollInterval is the least time between two looks at what has fallen due, and maxPollInterval the
	// longest: a look that takes long is dear.
	minPollInterval = 100 * time.Millisecond
	maxPollInterval = time.Second
	// keepaliveInterval is how long a client hears nothing while nothing falls due.
	keepaliveInterval = 10 * time.Second
)

// tails let all clients that follow a topic at this node share the looks at it.
type tails struct {
	mu      sync.Mutex
	byTopic map[base.TopicID]*tail
}

// tail looks at a topic as long as clients follow it. It waits for none of them and keeps only the
// last look. A client that was too slow for it looks for itself, from where it is, until it has
// caught up.
type tail struct {
	clients int // guarded by tails.mu
	stop    context.CancelFunc
	last    atomic.Pointer[pollResult]
}

// pollResult has all events of a topic that fell due between two marks.
type pollResult struct {
	from, next events.Mark
	due        []timeline.Listed
	bytes      int           // of the events
	err        error         // the tail has ended
	superseded chan struct{} // closed once there is a later look
}

// errCountReached ends a look for a client that wants no more events.
var errCountReached = errors.New("the client has as many events as it wants")

// follow sends what falls due until ctx ends, or with errCountReached.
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
			behind := next // so a client that breaks off within a page gets each event once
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
		// at first, too: the client has a token before anything falls due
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

// pollDue calls found with what has fallen due in a topic since a mark. It holds memory only
// meanwhile.
func (s *eventsServer) pollDue(
	ctx context.Context, topic string, from events.Mark, what events.Replay,
	found func([]timeline.Listed, events.Mark) error,
) error {
	admitted := s.memory.Begin()
	defer admitted.Leave()
	if err := admitted.Hold(4 * timeline.MaxPageBytes); err != nil { // as in a list
		return err
	}
	_, err := s.timeline.Follow(ctx, topic, from, what, found)
	return err
}

// forwardPoll calls found with what a client wants of a look that others get too.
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
	if len(wanted) > 0 { // a slow client keeps the events in memory
		admitted := s.memory.Begin()
		defer admitted.Leave()
		if err := admitted.Hold(l.bytes); err != nil {
			return err
		}
	}
	return found(wanted, next)
}

// joinTail has a client follow a topic with others from a mark on, until it calls leave.
func (s *eventsServer) joinTail(topic string, from events.Mark) (t *tail, leave func()) {
	s.tails.mu.Lock()
	defer s.tails.mu.Unlock()
	if t = s.tails.byTopic[from.Topic]; t == nil {
		ctx, stop := context.WithCancel(s.stopping)
		t = &tail{stop: stop}
		// the client waits for a position to come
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

// remove takes a tail out, so that the next client of the topic begins a new one. t.mu is held.
func (t *tails) remove(id base.TopicID, ended *tail) {
	if t.byTopic[id] == ended {
		delete(t.byTopic, id)
	}
}

// runTail looks at a topic until ctx ends or a look fails.
func (s *eventsServer) runTail(ctx context.Context, topic string, t *tail) {
	publish := func(l pollResult) {
		l.superseded = make(chan struct{})
		close(t.last.Swap(&l).superseded)
	}
	kept := s.memory.Begin() // the memory of the last look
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
