package client

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// A member leaves by ending a stream, which returns its events to the group. If that stream fails,
// the member opens another one as usual, and ends that.

const (
	// leaveTimeout is how long Close waits for the end of a stream. It allows for two silent nodes.
	leaveTimeout = 3 * membertime.NodeSilence
	// closeTimeout replaces leaveTimeout if no event depends on that end.
	closeTimeout = 250 * time.Millisecond
)

// Close leaves the group. Unacked events return to the group without a failure. Close waits until
// every ack is committed, and fails if ctx ends first. If no node confirms the return of the
// unacked events within 6 s, they wait for their ack deadlines.
func (s *Subscription) Close(ctx context.Context) error {
	s.mu.Lock()
	if !s.session.Closing() {
		s.session.Close()
		s.closedAt = time.Now()
		close(s.closed)
		s.inbox.notifyAllLost()
	}
	s.session.Wake()
	s.mu.Unlock()
	for s.unconfirmed() != nil { // releaseIfCloseWaits can add answers during a flush.
		if s.Flush(ctx) != nil {
			break // The unconfirmed acks are reported below.
		}
	}
	select {
	case <-s.done:
	case <-time.After(s.closeDelay()):
	case <-ctx.Done():
	}
	s.cancel()
	<-s.done
	if e := s.unconfirmed(); e != nil {
		if ctx.Err() != nil {
			return rpcerr.UnknownOutcome(e, rpcerr.Interrupted(ctx.Err(), e))
		}
		return e
	}
	return nil
}

// mustLeave reports whether events may wait for their deadlines unless a stream ends normally. The
// inbox cannot tell, because it lacks those that were lost with a stream. The caller must hold
// s.mu.
func (s *Subscription) mustLeave() bool { return s.prefetch.started && s.session.KeepsUntilDeadline() }

// closeDelay returns how long Close waits for the end of the stream.
func (s *Subscription) closeDelay() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.mustLeave():
		return leaveTimeout
	case s.session.StreamErr() == nil:
		return closeTimeout
	}
	return 0
}
