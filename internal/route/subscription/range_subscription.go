package subscription

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/membertime"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/route/session"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// rangeSubscription is the part of a Subscription that receives events from one range. Its
// goroutine runs the timers and the calls of a session.Machine. Deliveries arrive from the store
// through a sessionSink.
type rangeSubscription struct {
	sub  *Subscription
	wake chan struct{}

	// Only the goroutine uses these fields.
	at     base.RangeID // the range of the current session
	leader base.NodeID  // the node that leads it
	// released receives the response to the message that tells a leader that the member has left.
	// It is nil if none was sent.
	released chan error

	// sub.mu guards the following fields. Only the goroutine opens, closes and splits the machine,
	// so it may read the machine's ID and partitions without the lock.
	machine     *session.Machine
	memory      memoryState // whether there is memory to buffer deliveries
	throttle    *throttle   // nil unless the link from the session's leader is congested
	startedAt   clock.Mono  // when the first session was requested
	respondedAt clock.Mono  // when a leader last responded, or 0
	supply      supply
	turn        turn
}

const (
	// reopenDelay is the wait after a failed attempt to open a session.
	reopenDelay = 100 * time.Millisecond
	// releaseTimeout is longer than a failover.
	releaseTimeout = 10 * time.Second
)

// poke makes the goroutine check whether the machine needs a refresh.
func (r *rangeSubscription) poke() { signal(r.wake) }

// pokeIfReturning lets lost deliveries reach other members soon. The caller must hold sub.mu.
func (r *rangeSubscription) pokeIfReturning() {
	if r.machine.HasUnsentReturns() {
		r.poke()
	}
}

// refreshNow makes the goroutine refresh the session. The caller must hold sub.mu.
func (r *rangeSubscription) refreshNow() {
	r.machine.RequestRefresh()
	r.poke()
}

// run keeps a session open until ctx ends, or until the topic or the group is deleted.
func (r *rangeSubscription) run(ctx context.Context) {
	s := r.sub
	topics := s.manager.opts.Topics
	restored := false
	for ctx.Err() == nil {
		err := r.openSession(ctx)
		if err == nil {
			r.keepAlive(ctx)
			r.noteTimeout()
			r.closeSession()
			continue
		}
		r.closeSession()

		gone := topics.TopicGone(ctx, &s.topic, err)
		topicDeleted := gone != err && fault.KindOf(gone) == fault.NotFound
		groupMissing := fault.KindOf(err) == fault.NotFound
		switch {
		case topicDeleted:
			s.advance(stateDetached, gone)
			return
		case groupMissing && restored:
			s.advance(stateDetached, catalogue.GroupDeleted(s.group.Name))
			return
		case groupMissing:
			// The group's cursor may be missing in some partitions, so try to recreate it there.
			// This cannot bring back a deleted group, because deleting a group leaves a tombstone
			// in each partition.
			restored = topics.RestoreCursors(ctx, &s.topic, s.group) == nil
		}
		select {
		case <-ctx.Done():
		case <-time.After(reopenDelay):
		}
	}
}

// openSession opens a session with the leader of the range that holds the machine's partitions.
// Each attempt uses a new session ID.
func (r *rangeSubscription) openSession(ctx context.Context) error {
	m := r.sub.manager
	ctx, cancel := m.router.WithTimeout(ctx)
	defer cancel()
	attempt := func(q *router.Request) {
		r.closeSession()
		r.splitOff(q.Route().Desc.Span)
		r.at = q.Route().Desc.Range
		r.leader = q.Leader()
		sink := &sessionSink{owner: r}
		r.begin(sink, m.store.Sessions().Open(sink))
		r.sendRefresh(min(q.TimeLeft(), attemptTimeout), q.HandleResponse)
	}
	return m.router.Do(ctx, &router.Request{Span: base.PointSpan(r.key(0)), Task: router.Attempt(attempt)})
}

// key returns the key of the machine's i-th partition.
func (r *rangeSubscription) key(i int) []byte {
	return keys.Partition(base.PartitionID{Topic: r.sub.topic.ID, Partition: r.machine.Partitions()[i]})
}

// splitOff moves the partitions outside the range's span to a new rangeSubscription. There are some
// after a split.
func (r *rangeSubscription) splitOff(span base.Span) {
	for i := range r.machine.Partitions() {
		if span.ContainsKey(r.key(i)) {
			continue
		}
		r.sub.mu.Lock()
		r.sub.startRange(r.machine.Split(i))
		r.sub.mu.Unlock()
		return
	}
}

// begin creates a session locally, for a sink that the store knows under the given ID.
func (r *rangeSubscription) begin(sink *sessionSink, id uint64) {
	s := r.sub
	s.mu.Lock()
	defer s.mu.Unlock()
	sink.id = id
	link := s.manager.linkFrom(r.leader)
	congested := link.congested(s.now())
	if congested && s.isPolled() && s.credit == 0 {
		r.machine.DropCredits() // The pollers may have moved.
	}
	r.machine.Open(id)
	if congested {
		r.throttle = &throttle{link: link, window: 1, credit: r.machine.Reach(0)}
	}
}

// keepAlive refreshes the session periodically and whenever there is something to report. It
// returns when ctx ends or the session must be reopened.
func (r *rangeSubscription) keepAlive(ctx context.Context) {
	refresh := time.NewTicker(membertime.Refresh)
	defer refresh.Stop()
	var retry <-chan time.Time // not nil if the last refresh has failed
	lastResponse := r.sub.now()
	for {
		releaseLink := func() {}
		select {
		case <-ctx.Done():
			return
		case r.wantedLink() <- struct{}{}:
			releaseLink = r.useLink()
		case <-retry:
		case <-refresh.C:
			r.probeMemory()
		case <-r.awaitedMemory():
			r.probeMemory()
			r.poke()
			continue
		case <-r.wake:
			ended, needsRefresh := r.pendingWork()
			if ended {
				return
			}
			if !needsRefresh {
				continue
			}
		}

		result := make(chan error, 1)
		sentAt := r.sub.now()
		r.sendRefresh(attemptTimeout, func(err error) {
			releaseLink()
			result <- err
		})
		var err error
		select {
		case <-ctx.Done():
			return
		case err = <-result:
		}
		r.adjustThrottle(sentAt)
		switch {
		case err == nil:
			lastResponse = r.sub.now()
			retry = nil
		case r.shouldRetryRefresh(err, r.sub.now().Sub(lastResponse)):
			retry = time.After(reopenDelay / 4)
		default:
			return
		}
	}
}

func (r *rangeSubscription) pendingWork() (ended, needsRefresh bool) {
	r.sub.mu.Lock()
	defer r.sub.mu.Unlock()
	r.checkMemory()
	return r.machine.Ended(), r.machine.NeedsRefresh(r.limit())
}

// shouldRetryRefresh reports whether to keep the session after a failed refresh. The leader might
// just be slow or briefly disconnected, so the session is kept until the leader has been silent for
// membertime.LeaderSilence. The session is dropped at once if the range is known to have a new
// leader.
func (r *rangeSubscription) shouldRetryRefresh(err error, sinceResponse time.Duration) bool {
	if fault.KindOf(err) != fault.Unavailable || sinceResponse >= membertime.LeaderSilence {
		return false
	}
	routes := r.sub.manager.router
	route, ok := routes.CachedRoute(r.key(0))
	return ok && routes.Leader(route) == r.leader
}

// sendRefresh sends the leader the message that opens or refreshes the session. The callback `done`
// receives the result, and must not block.
func (r *rangeSubscription) sendRefresh(timeout time.Duration, done func(error)) {
	s := r.sub
	s.mu.Lock()
	request := r.machine.NextRefresh(r.limit(), s.clientSilent())
	body := request.Append(nil)
	s.mu.Unlock()
	s.manager.peers.Call(r.leader, wire.MethodSessionOpen, r.at, body, timeout, func(b []byte, err error) {
		var response wire.SessionOpened
		if err == nil {
			err = response.Decode(b)
		}
		if err == nil {
			r.refreshed(&request, &response)
		}
		done(err)
	})
}

// refreshed handles the leader's response to sendRefresh.
func (r *rangeSubscription) refreshed(request *wire.SessionOpen, response *wire.SessionOpened) {
	s := r.sub
	s.mu.Lock()
	defer s.mu.Unlock()
	pauseBefore := r.machine.Pause()
	forecast, current := r.machine.Refreshed(request, response)
	if !current {
		return
	}
	r.respondedAt = s.now()
	s.manager.leaderRespondedAt.Store(int64(r.respondedAt))
	r.pokeIfReturning()
	r.noteForecast(forecast)
	s.noteLimited(response.Limited)
	if response.Pause != pauseBefore {
		s.poke()
	}
}

// closeSession closes the session, if there is one.
func (r *rangeSubscription) closeSession() {
	if r.machine.ID() == 0 {
		return
	}
	m := r.sub.manager
	message := r.end()
	result := make(chan error, 1)
	if !message.Keep {
		r.released = result
	}
	m.peers.Call(r.leader, wire.MethodSessionClose, r.at, message.Append(nil), time.Second,
		func(_ []byte, err error) { result <- err })
	m.store.Sessions().Close(message.Session)
}

// end discards the session and its buffered deliveries, and returns the message for the leader.
func (r *rangeSubscription) end() wire.SessionClose {
	s := r.sub
	s.mu.Lock()
	defer s.mu.Unlock()
	r.discardBuffered()
	r.throttle = nil
	return r.machine.Close(s.state < stateLeft)
}

// ensureReleased repeats that the member has left, until a leader has committed that. If none does
// in time, the member's jobs wait for their deadlines. It must not run beside
// rangeSubscription.run.
func (r *rangeSubscription) ensureReleased(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, releaseTimeout)
	defer cancel()
	for !r.releaseConfirmed(ctx) {
		select {
		case <-ctx.Done():
			return
		case <-time.After(reopenDelay):
		}
		r.sub.mu.Lock()
		r.machine.DropCredits()
		r.sub.mu.Unlock()
		err := r.openSession(ctx) // The session takes over the member's jobs.
		r.closeSession()
		if fault.KindOf(err) == fault.NotFound {
			return
		}
	}
}

// releaseConfirmed waits for the response in r.released, if one is due.
func (r *rangeSubscription) releaseConfirmed(ctx context.Context) bool {
	if r.released == nil {
		return false
	}
	select {
	case <-ctx.Done():
		return false
	case err := <-r.released:
		r.released = nil
		return err == nil
	}
}
