package bootstrap

import (
	"log/slog"
	"slices"
	"sync"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/disk/logstore"
)

// Self has a node's addresses and, once the node belongs to a cluster, its identity, which Self
// keeps on disk. Safe for concurrent use once loaded.
type Self struct {
	logger     *slog.Logger
	advertised base.NodeDescriptor // as other nodes see it, without the fields of the identity
	log        *logstore.Store
	dir        *datadir.Dir
	joined     chan struct{} // closed once the node has an identity

	// FormsClosed says that a cluster which this node forms has access on.
	FormsClosed bool

	mu sync.Mutex
	id *Identity
}

// NewSelf returns the Self of a process that has not read its data directory yet. reached has its
// addresses, its version and the process's random number.
func NewSelf(advertised base.NodeDescriptor, logger *slog.Logger) *Self {
	return &Self{advertised: advertised, logger: logger, joined: make(chan struct{})}
}

// Load reads the node's identity from the log store, or from beside the stores if these are new,
// and makes the two the same. A node that belongs to no cluster yet has none. If a store turns out
// to be damaged, the caller may set the stores aside, call Renew, and load again.
func (s *Self) Load(log *logstore.Store, dir *datadir.Dir) error {
	s.log, s.dir = log, dir
	id, err := identityIn(log.Node())
	if err != nil {
		return err
	}
	saved, savedErr := SavedIdentity(dir)
	switch {
	case id == nil && savedErr != nil:
		return savedErr
	case id == nil && saved == nil:
		s.advertised.Instance, err = instance(dir)
		return err
	case id == nil && saved.Starts > 0:
		return fault.New(fault.Corrupt,
			"the log store does not know node %d of cluster %s, whose data directory this is",
			saved.Node, saved.Bootstrap.Cluster)
	case id == nil:
		id = saved
	case saved != nil && saved.incarnation().After(id.incarnation()):
		// The log store has the record first, so it lost more than that since.
		return fault.New(fault.Corrupt, "the log store is from start %d of instance %d of this node, which has come "+
			"to start %d of instance %d: the log's end is lost",
			id.Starts, id.Directory, saved.Starts, saved.Directory)
	}
	id.Starts++
	s.advertised.Instance = id.Instance
	if savedErr != nil {
		s.logger.Warn("writing the copy of the node's identity anew", "err", savedErr)
	}
	return s.adopt(id)
}

// Identity returns the node's identity; nil if it belongs to no cluster.
func (s *Self) Identity() *Identity {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.id
}

// Joined is closed once the node has an identity.
func (s *Self) Joined() <-chan struct{} { return s.joined }

// Descriptor returns the node's addresses, its id and the incarnation of this process.
func (s *Self) Descriptor() base.NodeDescriptor {
	d := s.advertised
	if id := s.Identity(); id != nil {
		d.Node, d.Incarnation.Directory, d.Incarnation.Starts = id.Node, id.Directory, id.Starts
	} else {
		d.Incarnation = base.Incarnation{}
	}
	return d
}

// FormAlone makes a cluster of this node alone.
func (s *Self) FormAlone() error {
	b, err := newBootstrap([]base.NodeDescriptor{s.Descriptor()})
	if err != nil {
		return err
	}
	return s.join(&membership{Node: 1, Bootstrap: b, Closed: s.FormsClosed})
}

// join makes the node a founder of a cluster.
func (s *Self) join(m *membership) error {
	id := newIdentity(m.Node, s.advertised.Instance, m.Bootstrap, m.Known)
	id.Closed, id.FormedClosed = m.Closed, m.Closed
	return s.adopt(id)
}

// joinLater is join for a node that was not there when the cluster was formed. Access may be on by
// now.
func (s *Self) joinLater(m *membership) error {
	id := newIdentity(m.Node, s.advertised.Instance, m.Bootstrap, m.Known)
	id.Closed, id.FormedClosed = true, m.Closed
	return s.adopt(id)
}

// SetFounded notes on disk that the node has created its first replicas.
func (s *Self) SetFounded() error {
	next := *s.Identity()
	next.Founded = true
	return s.adopt(&next)
}

// Remember keeps the cluster's nodes and the system range, unless it knows a later state of that,
// to reach them after a restart.
func (s *Self) Remember(nodes []base.NodeDescriptor, system *base.RangeDescriptor) error {
	next := *s.Identity()
	later := system.ConfigEpoch > next.System.ConfigEpoch
	if slices.Equal(next.Known, nodes) && !later {
		return nil
	}
	if next.Known = nodes; later {
		next.System = *system
	}
	return s.adopt(&next)
}

// SetClosed keeps whether access is on.
func (s *Self) SetClosed(on bool) error {
	next := *s.Identity()
	if next.Closed == on {
		return nil
	}
	next.Closed = on
	return s.adopt(&next)
}

// adopt makes an identity durable, then the node's own.
func (s *Self) adopt(id *Identity) error {
	if err := id.save(s.log, s.dir); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.id == nil {
		close(s.joined)
	}
	s.id = id
	return nil
}
