// Package subscription passes a topic's due events from the leaders of its ranges to the members of
// consumer groups on this node, through streams and polls. It divides a member's credits among the
// ranges, bounds the memory of buffered deliveries, and notices when a member should move to
// another node. It does not know how topics and groups are created or found, nor the client-facing
// APIs.
package subscription

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"go.opentelemetry.io/otel/trace"

	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Topics is what subscriptions need from the owner of topics and groups.
type Topics interface {
	// TopicGone returns a fault.NotFound error if the topic's deletion has caused err, and
	// otherwise err itself.
	TopicGone(ctx context.Context, t *catalogue.Topic, err error) error
	// RestoreCursors creates the group's cursor in each partition that lacks one.
	RestoreCursors(ctx context.Context, t *catalogue.Topic, group catalogue.Group) error
	// Extend moves ack deadlines, and returns the outcome of each claim.
	Extend(ctx context.Context, x *wire.Extend) ([]timeline.Outcome, error)
}

// Options configure a Manager.
type Options struct {
	Topics Topics
	Router *router.Router
	Store  *store.Store
	Peers  *rpc.Peers
	// Deliveries is the memory budget for events that are buffered for slow subscribers. If it is
	// nil, the memory is unbounded.
	Deliveries *admission.Pool
	// Tracer creates the spans of deliveries. It may be nil.
	Tracer trace.Tracer
}

// attemptTimeout limits one attempt to open or refresh a session.
const attemptTimeout = time.Second

// Manager holds what all subscriptions of a node share. It is safe for concurrent use.
type Manager struct {
	opts       Options
	router     *router.Router
	store      *store.Store
	peers      *rpc.Peers
	background background
	links      sync.Map // from base.NodeID to *peerLink
	// memoryFreed wakes the range that has waited longest for opts.Deliveries. Its capacity is 1.
	memoryFreed chan struct{}
	// leaderRespondedAt is when any session last got a response, as a clock.Mono.
	leaderRespondedAt atomic.Int64
}

// NewManager returns a Manager, which the caller must close.
func NewManager(o Options) *Manager {
	m := &Manager{opts: o, router: o.Router, store: o.Store, peers: o.Peers, memoryFreed: make(chan struct{}, 1)}
	m.background.ctx, m.background.cancel = context.WithCancel(context.Background())
	return m
}
