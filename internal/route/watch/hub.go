// Package watch serves the watches of a node. A watch receives every change of a span of keys once,
// in the order of revisions, while ranges split, move and fail over. DESIGN.md explains how.
//
// The package has no goroutines. It runs in the callbacks of asynchronous requests and timers, so
// the simulator can run it.
package watch

import (
	"bytes"
	"context"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
)

const (
	// retryDelay is the pause after a failed request. The router has already retried it.
	retryDelay = 50 * time.Millisecond
	// StallTimeout is how long a range must be unreachable before Update.Stalled reports it.
	StallTimeout = 5 * time.Second
)

// Options configure a Hub.
type Options struct {
	Router *router.Router
	Store  *store.Store
	// Memory is the pool for the state of watches, and Unsent the pool for changes that clients
	// have not received yet. Nil means no limit.
	Memory, Unsent *admission.Pool
	// MaxUnsentBytes is the size of the unsent changes at which a watch stops reading. The default
	// is 1 MiB.
	MaxUnsentBytes int
}

// Hub holds the watches of a node. It is safe for concurrent use.
type Hub struct {
	opts Options

	mu        sync.Mutex // also guards all streams, watches, parts and readers
	readers   map[readerID]*reader
	lastPart  uint64   // ID of the most recently created part
	deferred  []func() // run by unlock
	watches   int
	parts     int
	postponed []*Watch // see Watch.refreshSoon
	slow      int      // watches with a part that no reader serves

	requestedBytes int // total size limit of the requests in flight with which parts catch up
	overdrafts     int // streams whose `overdraft` is set
	overdue        map[base.RangeID]*overdueRange
	classes        [sizeClasses]sizeClass
}

// New returns a Hub.
func New(o Options) *Hub {
	if o.MaxUnsentBytes == 0 {
		o.MaxUnsentBytes = 1 << 20
	}
	h := &Hub{opts: o, readers: make(map[readerID]*reader), overdue: make(map[base.RangeID]*overdueRange)}
	for i := range h.classes {
		h.classes[i].index = i
	}
	return h
}

// Stats describes the watches of a node.
type Stats struct {
	Watches int
	Slow    int // watches that are catching up, or waiting for their client
	// Position is the lowest closed timestamp among the watched ranges, or 0 if there is none.
	Position base.Timestamp
}

// Prepare does the steps of starting a watch that may block. It resolves r.From and sets r.Now. For
// a watch in the default keyspace, it also sets r.Since.
func (h *Hub) Prepare(ctx context.Context, r *Request) (err error) {
	r.From, err = h.opts.Router.ResolveRevision(ctx, r.From, r.Span)
	if err != nil {
		return err
	}
	if keys.KeyspaceSpan(base.DefaultKeyspace).Contains(r.Span) {
		r.Since, err = h.opts.Router.DefaultKeyspaceSince(ctx)
		if err != nil {
			return err
		}
	}
	r.Now, err = h.FreshTimestamp(ctx)
	return err
}

// FreshTimestamp fetches a timestamp for Stream.RequestProgress.
func (h *Hub) FreshTimestamp(ctx context.Context) (base.Timestamp, error) {
	return h.opts.Router.FreshTimestamp(ctx)
}

// WatchStats returns the current statistics.
func (h *Hub) WatchStats() Stats {
	h.mu.Lock()
	defer h.mu.Unlock()
	s := Stats{Watches: h.watches, Slow: h.slow}
	for _, r := range h.readers {
		if r.position.At == 0 {
			continue // the reader has had no reply yet
		}
		closed := r.position.At - 1
		if s.Position == 0 || closed < s.Position {
			s.Position = closed
		}
	}
	return s
}

// unlock releases the lock, and then starts the requests that were deferred while it was held. A
// request can complete before it returns, and its callback needs the lock.
func (h *Hub) unlock() {
	h.resumeWaiting()
	deferred := h.deferred
	h.deferred = nil
	h.mu.Unlock()
	for _, f := range deferred {
		f()
	}
}

// read requests changes, and calls `done` with the lock held.
func (h *Hub) read(timeout time.Duration, req wire.ChangesRequest, done func(*wire.Changes, error)) {
	h.deferred = append(h.deferred, func() {
		h.opts.Router.BeginChanges(timeout, req, func(reply wire.Changes, err error) {
			reply.Next.Key = bytes.Clone(reply.Next.Key) // parts keep it, and must not keep the whole reply
			h.mu.Lock()
			defer h.unlock()
			done(&reply, err)
		})
	})
}

// after calls f with the lock held, after a delay.
func (h *Hub) after(d time.Duration, f func()) router.Timer {
	return h.opts.Router.Runtime().AfterFunc(d, func() {
		h.mu.Lock()
		defer h.unlock()
		f()
	})
}

// permanent reports whether a request for changes would fail again with the same error.
func permanent(err error) bool {
	switch fault.KindOf(err) {
	case fault.NotFound, fault.Invalid, fault.Corrupt, fault.TooLarge:
		return true
	}
	return false
}

// dropFirst removes the first element of a queue, and lets the garbage collector free it.
func dropFirst[T any](queue []*T) []*T {
	queue[0] = nil
	return queue[1:]
}
