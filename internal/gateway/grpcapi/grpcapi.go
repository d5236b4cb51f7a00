// Package grpcapi serves the API almanac.v1. It checks requests and limits, translates
// messages, keys and errors between the API and the rest of the node, and controls the flow of
// streams. It does not know where data is or how it is replicated: the router does.
package grpcapi

import (
	"cmp"
	"context"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// Node describes this node. It is safe for concurrent use.
type Node interface {
	// Status describes this node's process.
	Status() NodeStatus
	// ClientAddress returns the client address of a node, or "" if it is unknown.
	ClientAddress(base.NodeID) string
	// OracleNode returns the leader of the system range, or 0 if this node knows none.
	OracleNode() base.NodeID
	// OracleTime returns a time that the oracle has reached, in ms since 1970; 0 if this node knows
	// none yet.
	OracleTime() int64
	// Stats asks a node, which may be this one, what it does.
	Stats(context.Context, base.NodeID) (*wire.Stats, error)
	// GroupHour asks a node what a group did there in the last hour. Without a name, it is all
	// groups of the topic.
	GroupHour(context.Context, base.NodeID, *wire.GroupHourRequest) (*wire.GroupHour, error)
	// Problems asks a node what it finds wrong with itself.
	Problems(context.Context, base.NodeID) ([]string, error)
	// Locks asks a node for locks of transactions in the ranges that it leads.
	Locks(context.Context, base.NodeID, *wire.LocksRequest) (*wire.Locks, error)
	// Parts asks a node what the ranges that it leads know of transactions.
	Parts(context.Context, base.NodeID, *wire.PartsRequest) (*wire.Parts, error)
}

// NodeStatus describes the process of a node. Unknown values are zero.
type NodeStatus struct {
	ID        base.NodeID
	Version   string // of the binary
	Uptime    time.Duration
	RSSBytes  uint64 // resident memory
	HeapBytes uint64 // heap in use
	DiskBytes uint64 // size of the stores in the data directory
	Recovered uint64 // transactions of silent nodes that this one has ended
	// System is the system range, and Nodes are the cluster's nodes, as this node last heard of
	// them.
	System base.RangeDescriptor
	Nodes  []base.NodeDescriptor
}

// Bootstrapper gives a node its cluster. Both methods return that and the node's id, also if the
// node has been in it already.
type Bootstrapper interface {
	// Init forms a cluster of the nodes that name each other.
	Init(context.Context) (base.ClusterID, base.NodeID, error)
	// Join joins the cluster of the first peer that answers.
	Join(ctx context.Context, peers []string) (base.ClusterID, base.NodeID, error)
}

// Limits restrict the requests of clients, and the memory that the node uses for them. Zero means
// the default.
type Limits struct {
	KeyBytes     int // of a key; default 4 KiB
	RequestBytes int // of a request; default 16 MiB

	PayloadBytes  int           // of an event, and of all its headers together; default 4 MiB
	PublishEvents int           // in a publish request; default 10,000
	DueAhead      time.Duration // how far ahead an event may fall due; default 100 years

	StreamCalls int // calls in flight on one KV stream; default 1,024
	StreamBytes int // requests and replies held for one KV stream; default 64 MiB
	Credits     int // deliveries under way to one subscriber; default 10,000. Credits above this wait
	AckedEvents int // events of one subscriber whose acks are not answered; default 100,000
}

func (l *Limits) setDefaults() {
	for _, d := range []struct {
		field *int
		value int
	}{
		{&l.KeyBytes, 4 << 10}, {&l.RequestBytes, 16 << 20},
		{&l.PayloadBytes, 4 << 20}, {&l.PublishEvents, 10_000},
		{&l.StreamCalls, 1024}, {&l.StreamBytes, 64 << 20},
		{&l.Credits, 10_000}, {&l.AckedEvents, 100_000},
	} {
		if *d.field == 0 {
			*d.field = d.value
		}
	}
	if l.DueAhead == 0 {
		l.DueAhead = 100 * 366 * 24 * time.Hour
	}
}

// Options configure a Server.
type Options struct {
	Keys         Keys
	Events       Events
	Timeline     Timeline
	Groups       Groups
	Backups      Backups
	Catalogue    Catalogue
	Cluster      base.ClusterID
	Node         Node
	Bootstrapper Bootstrapper
	Limits       Limits
	// MemoryLimiter admits the calls inside streams. If nil, it admits them all.
	MemoryLimiter *admission.MemoryLimiter
	// Authorizer judges calls. If nil, everybody may do everything.
	Authorizer *auth.Authorizer
	// LargeEventDelay is how long a stream must survive its first large event before the server
	// assumes that the client accepts such events. The default is one second.
	LargeEventDelay time.Duration
}

// Server serves the API on a node that belongs to a cluster. It is safe for concurrent use.
type Server struct {
	keys      Keys
	events    Events
	future    Timeline
	groups    Groups
	backups   Backups
	catalogue Catalogue
	cluster   base.ClusterID
	node      Node
	formation Bootstrapper
	limits    Limits
	intake    *admission.MemoryLimiter
	guard     *auth.Authorizer
	table     routeTable
	overviews overviews
	passwords *passwords
	patience  time.Duration // of overviews for counts
	receivers receivers
	tails     tails
	now       func() time.Time // wall clock, to refuse due times that are too far ahead

	largeEventDelay time.Duration

	stopping context.Context // ends when Stop is called
	stop     context.CancelFunc
}

// New returns a server.
func New(o Options) *Server {
	o.Limits.setDefaults()
	s := &Server{
		keys:      o.Keys,
		events:    o.Events,
		future:    o.Timeline,
		groups:    o.Groups,
		backups:   o.Backups,
		catalogue: o.Catalogue,
		cluster:   o.Cluster,
		node:      o.Node,
		formation: o.Bootstrapper,
		limits:    o.Limits,
		passwords: newPasswords(),
		intake:    o.MemoryLimiter,
		guard:     o.Authorizer,
		now:       time.Now,
	}
	if s.guard == nil {
		s.guard = auth.New(auth.Options{})
	}
	if s.intake == nil {
		s.intake = &admission.MemoryLimiter{}
	}
	s.patience = countsPatience
	s.largeEventDelay = cmp.Or(o.LargeEventDelay, defaultLargeEventDelay)
	s.stopping, s.stop = context.WithCancel(context.Background())
	return s
}

// Stop ends all streams, which clients would otherwise keep open. It first answers the calls
// and acks that the server has received. Then the streams end with the status Stopped, which
// tells clients that the server did nothing else.
func (s *Server) Stop() {
	s.stop()
	s.receivers.end()
}

func errStopping() error { return fault.New(fault.Stopped, "the node is shutting down") }

// Register adds every service of the API to r.
func (s *Server) Register(r grpc.ServiceRegistrar) {
	r = &auth.Registrar{
		ServiceRegistrar: r, Authorizer: s.guard, Rules: rules, AuditFields: auditFields, Status: s.Status,
	}
	r = fitting{r, s.status}
	almanacv1.RegisterKVServer(r, &kvServer{Server: s})
	almanacv1.RegisterTransactionsServer(r, &transactionsServer{Server: s})
	almanacv1.RegisterEventsServer(r, &eventsServer{Server: s})
	almanacv1.RegisterClusterServer(r, &clusterServer{Server: s})
	almanacv1.RegisterKeyspacesServer(r, &keyspacesServer{Server: s})
	almanacv1.RegisterGroupsServer(r, &groupsServer{Server: s})
	almanacv1.RegisterDeadLettersServer(r, &deadLettersServer{Server: s})
	almanacv1.RegisterBackupsServer(r, &backupsServer{Server: s})
	almanacv1.RegisterAccessServer(r, &accessServer{Server: s})
}
