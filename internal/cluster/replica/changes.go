package replica

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/feed"
)

const (
	// maxRecentBytes is the size of a watched range's buffer of recent changes. Once half of the
	// node's memory for watches is in use, buffers shrink to minRecentBytes, which leaves the rest
	// for new watches.
	maxRecentBytes = 256 << 10
	minRecentBytes = 8 << 10
	// watchedTimeout is how long a range counts as watched after the last request for its changes.
	watchedTimeout = 3 * time.Second
)

// closedTimestamp returns the timestamp up to which this replica has every change of its keys (K6).
// The range's clock must not contribute to it, because that clock can run ahead of the oracle.
func (r *Replica) closedTimestamp() base.Timestamp {
	return r.txnTable.ClosedTimestamp(max(r.state.LastTimestamp, r.readClosed))
}

// closeAt records that the leader gives no further write a timestamp at or below `at`, and that
// this replica has applied the earlier writes.
func (r *Replica) closeAt(at base.Timestamp) {
	if at > r.readClosed {
		r.readClosed = at
		r.publish()
	}
}

// changeFeed is the state with which a replica serves watches. It is zero unless the range is
// watched.
type changeFeed struct {
	recent       *feed.Buffer
	heldBytes    int        // memory that `recent` has taken from Options.Watches
	watchedUntil clock.Mono // when `recent` is dropped, unless another request arrives
	waiting      []*FindChanges
	// followerWatchesUntil is set on the leader while another replica probably serves watches.
	followerWatchesUntil clock.Mono
}

// FindChanges asks a replica, which need not be the leader, for the positions of the changes of a
// span up to its closed timestamp.
type FindChanges struct {
	Span base.Span
	From feed.Position
	// Waiter, if not 0, makes the request wait for a change until WaitUntil. The next such request
	// with the same Waiter ends the wait.
	Waiter    base.NodeID
	WaitUntil clock.Mono
	// Done is called once, on the replica's worker goroutine. It must not block.
	Done func(FoundChanges, error)
}

// FoundChanges is the response to FindChanges.
type FoundChanges struct {
	feed.Page
	// MustScan is set if the replica's buffer does not reach back far enough. Page then has only
	// its End, and the caller must find the versions in the store.
	MustScan bool
	Deleting bool     // the feed waits for the tombstones of a large delete
	View     *Visible // the state of the replica to which the response applies
}

// Reject implements Item.
func (q *FindChanges) Reject(cause error) { q.Done(FoundChanges{}, cause) }

// Deadline implements Item.
func (q *FindChanges) Deadline() clock.Mono { return 0 }

func (q *FindChanges) deliver(r *Replica, now clock.Mono) {
	c := &r.changes
	c.watchedUntil = max(now, q.WaitUntil).Add(watchedTimeout)
	if q.Waiter != 0 {
		c.waiting = slices.DeleteFunc(c.waiting, func(old *FindChanges) bool {
			return old.Waiter == q.Waiter && r.findChanges(old, false)
		})
	}
	if !r.findChanges(q, q.Waiter != 0) {
		c.waiting = append(c.waiting, q)
	}
}

// findChanges responds to q and returns true, unless there is no change yet and mayWait is set.
func (r *Replica) findChanges(q *FindChanges, mayWait bool) bool {
	switch {
	case r.state.Restoring():
		q.Reject(command.RestoringError(r.id))
		return true
	case !r.state.Descriptor.Span.Contains(q.Span):
		q.Reject(fault.New(fault.WrongRange, "range %d does not own all of the watched keys", r.id).OnRange(r.id))
		return true
	}
	c := &r.changes
	if c.recent == nil {
		c.recent = feed.NewBuffer(r.state.LastTimestamp, maxRecentBytes)
	}
	found := FoundChanges{View: r.Visible()}
	closed := found.View.ClosedTimestamp
	if l := found.View.SpanLocks.Within(q.Span).Unwritten(); l != nil {
		closed, found.Deleting = min(closed, l.At-1), true // the tombstones are the changes of a large delete
	}
	end := feed.Later(q.From, feed.After(closed))
	if q.From.Before(end) {
		var buffered bool
		found.Page, buffered = c.recent.Page(q.Span, q.From, end)
		found.MustScan = !buffered
	}
	found.End = end
	switch {
	case found.MustScan || len(found.Versions) > 0:
	case r.state.Closing:
		q.Reject(fault.New(fault.NotFound, "the keyspace is being deleted").OnRange(r.id))
		return true
	case mayWait:
		return false
	}
	q.Done(found, nil)
	return true
}

// serveChanges responds to the waiting requests for which there are changes now.
func (r *Replica) serveChanges() {
	c := &r.changes
	c.waiting = slices.DeleteFunc(c.waiting, func(q *FindChanges) bool { return r.findChanges(q, true) })
	if pool := r.opts.Watches; pool != nil && c.recent != nil && c.recent.Bytes() != c.heldBytes {
		if c.recent.Bytes() > minRecentBytes && pool.Used() > pool.Limit()/2 {
			c.recent.Trim(minRecentBytes / 2)
		}
		pool.Hold(c.recent.Bytes() - c.heldBytes)
		c.heldBytes = c.recent.Bytes()
	}
}

// expireChangeRequests ends the waits that have timed out, and frees the buffer of a range that is
// no longer watched.
func (r *Replica) expireChangeRequests(now clock.Mono) {
	c := &r.changes
	c.waiting = slices.DeleteFunc(c.waiting, func(q *FindChanges) bool {
		return q.WaitUntil <= now && r.findChanges(q, false)
	})
	if c.recent != nil && c.watchedUntil <= now {
		r.dropRecentChanges()
	}
}

func (r *Replica) dropRecentChanges() {
	r.opts.Watches.Put(r.changes.heldBytes)
	r.changes.recent, r.changes.heldBytes = nil, 0
}
