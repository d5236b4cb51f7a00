// Package grpcapi serves the almanac.v1 gRPC API. It validates and authorizes requests, enforces
// limits, and applies flow control to streams. It also translates messages, keys and errors between
// their API form and their internal form. The package does not know where data is stored or how it
// is replicated; that is the router's job.
package grpcapi

import (
	"cmp"
	"context"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/diagnosis"
	"github.com/almanacdb/almanac/internal/gateway/subscriber"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// Node describes this node. It is safe for concurrent use.
type Node interface {
	diagnosis.Node
	// ClientAddress returns the client address of a node, or "" if it is unknown.
	ClientAddress(base.NodeID) string
	// GroupHour returns a consumer group's activity on a node during the last hour. An empty group
	// name selects all groups of the topic.
	GroupHour(context.Context, base.NodeID, *wire.GroupHourRequest) (*wire.GroupHour, error)
}

// Bootstrapper makes a node a member of a cluster. Both methods return the cluster ID and the
// node's ID. Both are idempotent: they succeed if the node is already a member of the cluster.
type Bootstrapper interface {
	// Init forms a new cluster from the nodes that list each other as peers. `expect` is their
	// number, or 0 if the caller has not given it.
	Init(ctx context.Context, expect int) (base.ClusterID, base.NodeID, error)
	// Join joins the cluster of the first peer that responds.
	Join(ctx context.Context, peers []string) (base.ClusterID, base.NodeID, error)
}

// Limits restricts client requests and the memory that the node uses for them. A zero field selects
// the default.
type Limits struct {
	KeyBytes     int // size of a key; default 4 KiB
	RequestBytes int // size of a request; default 16 MiB

	// PayloadBytes limits the size of an event's payload. The same limit applies separately to the
	// total size of the event's headers. The default is 4 MiB.
	PayloadBytes     int
	PublishEvents    int           // events per publish request; default 10,000
	MaxScheduleAhead time.Duration // how far ahead an event may be scheduled; default 100 years

	StreamCalls int // calls in flight on one KV stream; default 1,024
	StreamBytes int // bytes of requests and replies buffered per KV stream; default 64 MiB
	// Credits limits the deliveries in flight per subscriber. If a client grants more credits, the
	// server keeps the excess for later. The default is 10,000.
	Credits int
	// PendingAcks limits the acks that one subscriber can have waiting for a response. The limit
	// counts events. The default is 100,000.
	PendingAcks int
}

func (l *Limits) setDefaults() {
	for _, d := range []struct {
		field *int
		value int
	}{
		{&l.KeyBytes, 4 << 10}, {&l.RequestBytes, 16 << 20},
		{&l.PayloadBytes, 4 << 20}, {&l.PublishEvents, 10_000},
		{&l.StreamCalls, 1024}, {&l.StreamBytes, 64 << 20},
		{&l.Credits, 10_000}, {&l.PendingAcks, 100_000},
	} {
		if *d.field == 0 {
			*d.field = d.value
		}
	}
	if l.MaxScheduleAhead == 0 {
		l.MaxScheduleAhead = 100 * 366 * 24 * time.Hour
	}
}

// Options configure a Server.
type Options struct {
	Keys         Keys
	Watches      Watches
	Events       Events
	Timeline     Timeline
	Groups       Groups
	Jobs         Jobs
	Records      Records
	Pusher       Pusher
	Schedules    Schedules
	Backups      Backups
	Catalogue    Catalogue
	Cluster      base.ClusterID
	Node         Node
	Bootstrapper Bootstrapper
	Upgrades     Upgrades
	Limits       Limits
	// MemoryLimiter applies admission control to the calls on streams. If it is nil, all calls are
	// admitted.
	MemoryLimiter *admission.MemoryLimiter
	// Authorizer authenticates and authorizes calls. If it is nil, all calls are allowed.
	Authorizer *auth.Authorizer
	// UntilIsolated ends the requests of workers on a node that reaches no leader; see
	// subscription.Manager.UntilIsolated. It may be nil.
	UntilIsolated func(context.Context) (context.Context, context.CancelFunc)
	// Now reads the wall clock. The default is time.Now.
	Now func() time.Time
	// LargeEventDelay is how long the server pauses a stream after the first large event on it. An
	// event is large if it exceeds gRPC's default message size limit. If the stream is still open
	// after the pause, the server assumes that the client accepts large events. The default is one
	// second.
	LargeEventDelay time.Duration
}

// Server serves the API on a node that belongs to a cluster. It is safe for concurrent use.
type Server struct {
	*errorEncoder
	*accounts
	limits *Limits
	stop   context.CancelCauseFunc

	kv           *kvServer
	transactions *transactionsServer
	events       *eventsServer
	cluster      *clusterServer
	keyspaces    *keyspacesServer
	groups       *groupsServer
	deadLetters  *deadLettersServer
	jobs         *jobsServer
	records      *recordsServer
	schedules    *schedulesServer
	backups      *backupsServer
	access       *accessServer
}

// New returns a server. Each service receives only the dependencies that it uses.
func New(o Options) *Server {
	o.Limits.setDefaults()
	if o.Now == nil {
		o.Now = time.Now
	}
	if o.UntilIsolated == nil {
		o.UntilIsolated = context.WithCancel
	}
	if o.Authorizer == nil {
		o.Authorizer = auth.New(auth.Options{})
	}
	if o.MemoryLimiter == nil {
		o.MemoryLimiter = &admission.MemoryLimiter{}
	}
	stopping, stop := context.WithCancelCause(context.Background())
	errs := &errorEncoder{keyspaces: o.Keys, topics: o.Events, addresses: o.Node, accessControl: o.Authorizer}
	resolver := &keyResolver{keys: o.Keys, limits: &o.Limits}
	validator := &eventValidator{
		keyResolver: resolver, timeline: o.Timeline, catalogue: o.Catalogue, authorizer: o.Authorizer, now: o.Now,
	}
	s := &Server{errorEncoder: errs, limits: &o.Limits, stop: stop}
	s.accounts = &accounts{
		catalogue: o.Catalogue, node: o.Node, authorizer: o.Authorizer, passwords: newPasswords(), now: o.Now,
		upgrades: o.Upgrades,
	}
	s.transactions = &transactionsServer{
		authorizer:   o.Authorizer,
		errorEncoder: errs, keyResolver: resolver, validator: validator, events: o.Events, catalogue: o.Catalogue,
	}
	s.events = &eventsServer{
		errorEncoder:   errs,
		eventValidator: validator,
		events:         o.Events,
		groups:         o.Groups,
		node:           o.Node,
		memory:         o.MemoryLimiter,
		stopping:       stopping,
		untilIsolated:  o.UntilIsolated,
	}
	s.events.subscribers = subscriber.Options{
		Pace:            func(ctx context.Context) { o.Authorizer.MeterOf(ctx).Wait(ctx) },
		Events:          o.Events,
		Message:         errs.message,
		Stopping:        stopping,
		MaxCredits:      o.Limits.Credits,
		MaxPendingAcks:  o.Limits.PendingAcks,
		LargeEventDelay: cmp.Or(o.LargeEventDelay, subscriber.DefaultLargeEventDelay),
	}
	s.kv = &kvServer{
		workers:      newWorkerPool(stopping),
		errorEncoder: errs,
		keyResolver:  resolver,
		authorizer:   o.Authorizer,
		memory:       o.MemoryLimiter,
		stopping:     stopping,
		watches:      o.Watches,
		oracle:       o.Node,
		publisher:    s.events,
		txns:         s.transactions,
	}
	s.cluster = &clusterServer{
		errorEncoder: errs,
		keyResolver:  resolver,
		events:       o.Events,
		catalogue:    o.Catalogue,
		node:         o.Node,
		bootstrapper: o.Bootstrapper,
		upgrades:     o.Upgrades,
		authorizer:   o.Authorizer,
		stopping:     stopping,
	}
	s.cluster.inspector = &diagnosis.Inspector{
		Cluster:   o.Cluster,
		Node:      o.Node,
		Catalogue: o.Catalogue,
		Topics:    o.Events,
		Groups:    o.Groups,
		Timeline:  o.Timeline,
		Backups:   o.Backups,
		Upgrades:  o.Upgrades,
		Now:       time.Now,
		Stopping:  stopping,
	}
	s.keyspaces = &keyspacesServer{
		errorEncoder: errs, keys: o.Keys, catalogue: o.Catalogue, authorizer: o.Authorizer, limits: &o.Limits,
	}
	s.groups = &groupsServer{
		errorEncoder: errs, groups: o.Groups, pusher: o.Pusher, catalogue: o.Catalogue, node: o.Node,
		authorizer: o.Authorizer,
	}
	s.deadLetters = &deadLettersServer{
		errorEncoder: errs, groups: o.Groups, memory: o.MemoryLimiter, stopping: stopping,
	}
	topics := &topicWalker{list: s.events.listedTopics, authorizer: o.Authorizer}
	s.jobs = &jobsServer{
		errorEncoder: errs, jobs: o.Jobs, groups: s.groups, topics: topics, memory: o.MemoryLimiter, now: o.Now,
	}
	s.records = &recordsServer{errorEncoder: errs, records: o.Records, deliveries: s.events}
	s.schedules = &schedulesServer{
		now: o.Now, errorEncoder: errs, schedules: o.Schedules, topics: topics, limits: &o.Limits,
	}
	s.backups = &backupsServer{
		errorEncoder: errs, accounts: s.accounts, backups: o.Backups, catalogue: o.Catalogue, cluster: o.Cluster,
	}
	s.access = &accessServer{errorEncoder: errs, accounts: s.accounts}
	return s
}

// Stop ends all streams, because clients would otherwise keep them open. Each stream first responds
// to the calls and acks that the server has already received. The stream then ends with an error
// whose reason is `stopped`. This error tells the client that its unanswered requests were not
// executed.
func (s *Server) Stop() {
	s.stop(errStopping())
	s.events.receivers.end()
}

// UpdateDeliveries calls the handler of that RPC without authorization, for other APIs.
func (s *Server) UpdateDeliveries(
	ctx context.Context, r *almanacv1.UpdateDeliveriesRequest,
) (*almanacv1.UpdateDeliveriesResponse, error) {
	return s.events.UpdateDeliveries(ctx, r)
}

func errStopping() error { return fault.New(fault.Stopped, "the node is shutting down") }

// Register adds every service of the API to r.
func (s *Server) Register(r grpc.ServiceRegistrar) {
	r = &auth.Registrar{ServiceRegistrar: r, Authorizer: s.authorizer, Methods: Methods, Status: s.Status}
	r = sizeLimitRegistrar{r, s.status}
	almanacv1.RegisterKVServer(r, s.kv)
	almanacv1.RegisterTransactionsServer(r, s.transactions)
	almanacv1.RegisterEventsServer(r, s.events)
	almanacv1.RegisterClusterServer(r, s.cluster)
	almanacv1.RegisterKeyspacesServer(r, s.keyspaces)
	almanacv1.RegisterGroupsServer(r, s.groups)
	almanacv1.RegisterDeadLettersServer(r, s.deadLetters)
	almanacv1.RegisterJobsServer(r, s.jobs)
	almanacv1.RegisterRecordsServer(r, s.records)
	almanacv1.RegisterSchedulesServer(r, s.schedules)
	almanacv1.RegisterBackupsServer(r, s.backups)
	almanacv1.RegisterAccessServer(r, s.access)
}
