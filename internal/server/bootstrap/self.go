package bootstrap

import (
	"log/slog"
	"slices"
	"sync"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Self holds a node's own addresses. Once the node has joined a cluster, Self also holds and
// persists the node's identity. It is safe for concurrent use after Load.
type Self struct {
	logger     *slog.Logger
	advertised base.NodeDescriptor // the node's advertised addresses; the node ID is not set
	log        *logstore.Store
	dir        *datadir.Dir
	joined     chan struct{} // closed once the node has an identity

	// FormsWithAccessControl applies if this node forms a new cluster. If it is set, that cluster
	// starts with access control enabled.
	FormsWithAccessControl bool
	// FormsForRestore makes a new cluster wait for a restore, if this node is one of its founders.
	FormsForRestore bool

	saving sync.Mutex // held while the identity is written

	mu sync.Mutex
	id *Identity
}

// NewSelf returns a Self for a process that has not read its data directory yet. The descriptor
// `advertised` holds the node's addresses, its version and a random process ID.
func NewSelf(advertised base.NodeDescriptor, logger *slog.Logger) *Self {
	return &Self{advertised: advertised, logger: logger, joined: make(chan struct{})}
}

// Load reads the node's identity from the log store. If the log store is new, it reads the copy in
// the data directory instead. It then increments the start counter in the identity, and saves the
// identity in both places. A node that has not joined a cluster has no identity.
//
// If Load reports a corrupt store, the caller can recover: quarantine the stores, call Renew, and
// call Load again.
func (s *Self) Load(log *logstore.Store, dir *datadir.Dir) error {
	s.log, s.dir = log, dir
	id, err := LoggedIdentity(log)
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
			"the data directory belongs to node %d of cluster %s, but its log store has no node record",
			saved.Node, saved.Bootstrap.Cluster)
	case id == nil:
		id = saved
	case saved != nil && saved.incarnation().After(id.incarnation()):
		// The identity is always written to the log store before it is copied to the data
		// directory. If the log store's identity is the older of the two, the log store has lost
		// writes.
		return fault.New(fault.Corrupt,
			"the log store has lost its latest writes: it records start number %d of instance %d, but this node has "+
				"already reached start number %d of instance %d",
			id.Starts, id.Directory, saved.Starts, saved.Directory)
	}
	id.Starts++
	s.advertised.Instance = id.Instance
	if savedErr != nil {
		s.logger.Warn("the copy of the node's identity is unreadable; rewriting it", "err", savedErr)
	}
	return s.adopt(id)
}

// Identity returns the node's identity, or nil if it has not joined a cluster.
func (s *Self) Identity() *Identity {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.id
}

// Joined returns a channel that is closed once the node has an identity.
func (s *Self) Joined() <-chan struct{} { return s.joined }

// Descriptor returns the node's addresses, its ID and its Incarnation, which identifies this run of
// the process.
func (s *Self) Descriptor() base.NodeDescriptor {
	d := s.advertised
	if id := s.Identity(); id != nil {
		d.Node, d.Incarnation.Directory, d.Incarnation.Starts = id.Node, id.Directory, id.Starts
	} else {
		d.Incarnation = base.Incarnation{}
	}
	return d
}

// FormAlone forms a single-node cluster.
func (s *Self) FormAlone() error {
	b, err := newBootstrap([]base.NodeDescriptor{s.Descriptor()})
	if err != nil {
		return err
	}
	return s.form(b, s.FormsForRestore)
}

// form makes the node the first member of a new cluster.
func (s *Self) form(b catalogue.Bootstrap, forRestore bool) error {
	return s.join(&membership{Node: 1, Bootstrap: b, Closed: s.FormsWithAccessControl, AwaitsRestore: forRestore})
}

// join makes the node one of the initial members of a new cluster.
func (s *Self) join(m *membership) error {
	id := newIdentity(m.Node, s.advertised.Instance, m.Bootstrap, m.Known)
	id.AccessControl, id.FormedWithAccessControl = m.Closed, m.Closed
	id.AwaitsRestore = m.AwaitsRestore
	return s.adopt(id)
}

// joinLater makes the node a member of an existing cluster. Access control may have been enabled
// since the cluster was formed. The node therefore assumes that access control is enabled until it
// learns the actual setting.
func (s *Self) joinLater(m *membership) error {
	id := newIdentity(m.Node, s.advertised.Instance, m.Bootstrap, m.Known)
	id.AccessControl, id.FormedWithAccessControl = true, m.Closed
	id.AwaitsRestore = m.AwaitsRestore
	return s.adopt(id)
}

// SetFounded records durably that the node has completed its first start; see Identity.Founded.
func (s *Self) SetFounded() error {
	next := *s.Identity()
	next.Founded = true
	return s.adopt(&next)
}

// Remember persists the list of nodes and the system range's descriptor, so that this node can find
// the cluster after a restart. It replaces the stored descriptor only with a newer descriptor.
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

// SetAccessControl records durably whether access control is enabled.
func (s *Self) SetAccessControl(on bool) error {
	next := *s.Identity()
	if next.AccessControl == on {
		return nil
	}
	next.AccessControl = on
	return s.adopt(&next)
}

// EndRestoreWait records durably that the cluster does not wait for a restore.
func (s *Self) EndRestoreWait() error {
	next := *s.Identity()
	if !next.AwaitsRestore {
		return nil
	}
	next.AwaitsRestore = false
	return s.adopt(&next)
}

// MendCopy rewrites the copy of the identity in the data directory if it is corrupt or missing.
func (s *Self) MendCopy() error {
	s.saving.Lock()
	defer s.saving.Unlock()
	if id, _ := SavedIdentity(s.dir); id != nil {
		return nil
	}
	s.logger.Warn("the copy of the node's identity is unreadable; rewriting it")
	return s.dir.SaveIdentity(s.Identity().Encode())
}

// adopt persists an identity and then makes it the node's current one.
func (s *Self) adopt(id *Identity) error {
	s.saving.Lock()
	defer s.saving.Unlock()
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
