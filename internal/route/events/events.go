// Package events implements topics, publishing, consumer groups and acks for the gateway. It
// assigns events to partitions, batches concurrent publishes and acks into shared commands, and
// finds the topic and the group of each new subscription. It reaches ranges through package router,
// and is independent of the client-facing APIs.
package events

import (
	"go.opentelemetry.io/otel/trace"

	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/coalesce"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/route/subscription"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Options configure a Gateway.
type Options struct {
	Router *router.Router
	Store  *store.Store
	Peers  *rpc.Peers
	// Deliveries is the memory budget for events that are buffered for slow subscribers. If it is
	// nil, the memory is unbounded.
	Deliveries *admission.Pool
	// Tracer creates the spans of deliveries. If it is nil, events also get no traceparent header.
	Tracer trace.Tracer
	// MaxTracedEventBytes is the size that the traceparent header must not make an event exceed.
	MaxTracedEventBytes int
}

// Gateway handles all event requests that arrive at one node. It is safe for concurrent use.
type Gateway struct {
	// Subscriptions runs the subscriptions that Subscribe and Join start.
	Subscriptions *subscription.Manager

	opts      Options
	router    *router.Router
	store     *store.Store
	peers     *rpc.Peers
	publishes coalesce.Queue[base.RangeID, *publishPart]
	acks      coalesce.Queue[base.RangeID, *ackPart]
	records   coalesce.Queue[base.RangeID, *recordsPart]
	choices   choices
	topics    topicCache
	parents   waitingParents
}

// New returns a Gateway with the given options.
func New(o Options) *Gateway {
	g := &Gateway{opts: o, router: o.Router, store: o.Store, peers: o.Peers}
	g.Subscriptions = subscription.NewManager(subscription.Options{
		Topics: g, Router: o.Router, Store: o.Store, Peers: o.Peers, Deliveries: o.Deliveries, Tracer: o.Tracer,
	})
	g.publishes.Weigh, g.publishes.Limit = func(p *publishPart) int { return p.bytes }, commandBytes
	g.acks.Weigh, g.acks.Limit = (*ackPart).weight, maxAcksPerCommand
	g.records.Weigh, g.records.Limit = func(p *recordsPart) int { return p.bytes }, commandBytes
	g.choices.topics = make(map[base.TopicID]*choice)
	g.topics.byName = make(map[string]cachedTopic)
	g.parents.waits = make(map[timeline.JobAt]*childrenWait)
	return g
}

// Node returns the ID of the gateway's node.
func (g *Gateway) Node() base.NodeID { return g.store.Node() }

// Close stops the background work of the gateway and of its subscriptions, and waits for it.
func (g *Gateway) Close() {
	g.parents.close()
	g.Subscriptions.Close()
}
