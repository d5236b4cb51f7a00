// Package router brings requests from any node to the right range. It finds the range, asks its
// leader, corrects its cache if that was wrong, and repeats requests where that is safe (K10, R5).
// It does not know the APIs of the gateways.
package router

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/coalesce"
)

// Options configure a Router.
type Options struct {
	Store *store.Store
	Peers *rpc.Peers
	// System returns the system range's descriptor.
	System func() base.RangeDescriptor
	// Timeout bounds a request whose context has no nearer deadline. Default 5 s.
	Timeout time.Duration
	// Attempt bounds one try of a request that is safe to try again. Default 1 s.
	Attempt time.Duration
	Observe *observe.Listener // nil: nobody listens
	// RangeLimiter limit how many requests of clients each range serves at a time; nil: no limit.
	RangeLimiter *admission.RangeLimiter
	Runtime
}

// Runtime is what begun requests need of the Go runtime, which is the default. A simulator has its
// own.
type Runtime struct {
	// AfterFunc runs f after a while, unless the timer is stopped before.
	AfterFunc func(d time.Duration, f func()) Timer
	// Background runs f without holding up the caller.
	Background func(f func())
	// Random returns a duration from 0 up to d.
	Random func(d time.Duration) time.Duration
}

// Timer is a timer that can be stopped.
type Timer interface{ Stop() bool }

func (r *Runtime) setDefaults() {
	if r.AfterFunc == nil {
		r.AfterFunc = func(d time.Duration, f func()) Timer { return time.AfterFunc(d, f) }
	}
	if r.Background == nil {
		r.Background = func(f func()) { go f() }
	}
	if r.Random == nil {
		r.Random = func(d time.Duration) time.Duration { return rand.N(d) }
	}
}

// Router routes requests. Safe for concurrent use.
type Router struct {
	keyspaceNames
	shutdown
	opts        Options
	store       *store.Store
	peers       *rpc.Peers
	routes      routeCache
	limiter     *admission.RangeLimiter
	readIndexes coalesce.Queue[readIndexKey, *readTask]
	latencies   latencyTracker
}

// New returns a router.
func New(o Options) *Router {
	if o.Timeout == 0 {
		o.Timeout = 5 * time.Second
	}
	if o.Attempt == 0 {
		o.Attempt = time.Second
	}
	o.Runtime.setDefaults()
	if o.Observe == nil {
		o.Observe = observe.Join()
	}
	if o.RangeLimiter == nil {
		o.RangeLimiter = &admission.RangeLimiter{}
	}
	r := &Router{
		opts:      o,
		store:     o.Store,
		peers:     o.Peers,
		limiter:   o.RangeLimiter,
		latencies: latencyTracker{times: make(map[base.NodeID]time.Duration)},
	}
	r.keyspaceNames.router, r.shutdown.clock = r, o.Store.Clock()
	r.invalidate(0)
	return r
}

// Runtime returns what begun requests need, for those that begin several.
func (r *Router) Runtime() *Runtime { return &r.opts.Runtime }

// Enter takes a place at the gate of the range that holds a key, for a request that is no single
// Request. The caller gives it back.
func (r *Router) Enter(ctx context.Context, key []byte) (leave func(), err error) {
	rt, err := r.Lookup(ctx, key)
	if err == nil {
		err = r.limiter.Enter(ctx, rt.Desc.Range)
	}
	if err != nil {
		return nil, err
	}
	return func() { r.limiter.Leave(rt.Desc.Range) }, nil
}

// Bound gives ctx the router's timeout, or a nearer deadline.
func (r *Router) Bound(ctx context.Context) (context.Context, context.CancelFunc) {
	return within(ctx, r.timeout(r.opts.Timeout))
}

// within gives ctx a timeout, or a deadline a little before its own if that is nearer: so a
// caller that waits until its deadline still hears the reason.
func within(ctx context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	if at, ok := ctx.Deadline(); ok {
		timeout = min(timeout, withCallerMargin(time.Until(at)))
	}
	return context.WithTimeout(ctx, timeout)
}

// withCallerMargin shortens a caller's timeout so that the answer arrives in time.
func withCallerMargin(d time.Duration) time.Duration { return d - min(d/10, 100*time.Millisecond) }

// withResponseMargin shortens the timeout of one try so that its answer arrives in time.
func withResponseMargin(d time.Duration) time.Duration {
	return max(time.Millisecond, d-min(d/10, 50*time.Millisecond))
}
