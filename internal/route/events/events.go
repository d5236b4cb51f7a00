// Package events handles topics, publishing, groups, subscriptions and acks for the gateways.
// It decides which partition an event goes to, lets publishes share commands, and keeps
// hand-out sessions for subscribers. It reaches ranges through package router. It does not know
// the APIs of the gateways.
package events

import (
	"time"

	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/coalesce"
	"github.com/almanacdb/almanac/internal/route/router"
)

// Options configure a Gateway.
type Options struct {
	Router *router.Router
	Store  *store.Store
	Peers  *rpc.Peers
	// Attempt bounds one try to open a hand-out session. Default 1 s.
	Attempt time.Duration
	// Deliveries is the share of memory for events that wait for slow subscribers; nil:
	// unbounded.
	Deliveries *admission.Pool
}

// Gateway serves everything about events at one node. Safe for concurrent use.
type Gateway struct {
	opts      Options
	router    *router.Router
	store     *store.Store
	peers     *rpc.Peers
	publishes coalesce.Queue[base.RangeID, *publishPart]
	acks      coalesce.Queue[base.RangeID, *ackPart]
	choices   choices
	topics    topicCache
}

// New returns a gateway.
func New(o Options) *Gateway {
	if o.Attempt == 0 {
		o.Attempt = time.Second
	}
	g := &Gateway{opts: o, router: o.Router, store: o.Store, peers: o.Peers}
	g.publishes.Weigh, g.publishes.Limit = func(p *publishPart) int { return p.bytes }, commandBytes
	g.acks.Weigh, g.acks.Limit = (*ackPart).weight, maxAcksPerCommand
	g.choices.topics = make(map[base.TopicID]*choice)
	g.topics.byName = make(map[string]cachedTopic)
	return g
}
