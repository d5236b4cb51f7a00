package node

import (
	"errors"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/server/bootstrap"
	"github.com/almanacdb/almanac/internal/server/format1"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// A corrupt store is fatal (S6): the node records the corruption in its data directory and exits.
// At the next start, the node quarantines both stores and creates empty stores. It keeps its node
// ID but gets a new instance ID, which tells the cluster that the node's data is gone. The cluster
// then replaces the replicas that the node held.
//
// If the node finds the corruption while opening its stores, it quarantines them immediately
// instead of exiting.

// open opens the data directory and both stores, repairing them first if necessary.
func (s *stores) open(path string) (err error) {
	if s.dir, err = datadir.Open(path); err != nil {
		return err
	}
	if reason, refused, err := s.dir.Rejection(); err != nil || refused {
		return errors.Join(err, rejectedDirectoryError(s.dir.Path(), reason))
	}
	if s.dir.Outdated() {
		if err := format1.Convert(s.dir, s.logger); err != nil {
			return err
		}
	}
	what, damaged, err := s.dir.Corruption()
	if err != nil {
		return err
	}
	if damaged {
		if err := s.repairable(fault.New(fault.Corrupt, "the data directory is marked as corrupt: %s",
			what)); err != nil {
			return err
		}
		if err := s.quarantine(what); err != nil {
			return err
		}
	}
	if err = s.openEngines(); fault.KindOf(err) == fault.Corrupt {
		err = s.repair(err)
	}
	return err
}

// repair quarantines the corrupt stores and opens empty ones. The node keeps its node ID, but gets
// a new instance ID because its data is gone.
func (s *stores) repair(cause error) error {
	if err := s.repairable(cause); err != nil {
		return err
	}
	if err := s.closeEngines(); err != nil {
		s.logger.Warn("cannot close a corrupt store", "err", err)
	}
	if err := s.dir.MarkCorrupt(cause.Error(), time.Now()); err != nil {
		return err
	}
	if err := s.quarantine(cause.Error()); err != nil {
		return err
	}
	return s.openEngines()
}

func (s *stores) quarantine(what string) error {
	aside, err := s.dir.Quarantine(time.Now())
	if err == nil {
		err = bootstrap.Renew(s.dir)
	}
	if err == nil {
		err = s.dir.ClearCorruption()
	}
	if err != nil {
		return err
	}
	s.logger.Error("a store is corrupt; both stores were quarantined and their replicas are lost; the cluster "+
		"recreates the replicas of every range that still has a quorum",
		"damage", what, "set_aside", strings.Join(aside, " "),
		"remedy", "check the disk; remove the quarantined stores once `almanac cluster status` reports no problems")
	return nil
}

// repairable returns nil if the node can recover from the corruption by replicating from other
// nodes. Otherwise it returns an error that explains why not.
func (s *stores) repairable(corruption error) error {
	f := fault.As(corruption)
	id, err := bootstrap.SavedIdentity(s.dir)
	switch {
	case err != nil:
		return fault.Wrap(f.Kind, corruption,
			"cannot repair the corrupt store, because the backup copy of the node's identity is unreadable too: %v",
			err).
			WithRemedy("%s", fault.As(err).Remedy)
	case id == nil:
		return f
	}
	const remedy = "check the disk, and restore %s from a copy; automatic repair requires at least three nodes"
	nodes := 0
	for _, n := range id.Known {
		if n.Peer != "" { // an empty address means that another node has replaced node n
			nodes++
		}
	}
	if nodes = max(nodes, len(id.Bootstrap.Nodes)); catalogue.DefaultReplicas(nodes) == 1 {
		return fault.Wrap(f.Kind, corruption,
			"a cluster of %d nodes keeps only one replica of each range, so there is nothing to repair this node from",
			nodes).
			WithRemedy(remedy, s.dir.Path())
	}
	if _, ok := id.System.ReplicaOn(id.Node); ok && len(id.System.Replicas) == 1 {
		return fault.Wrap(f.Kind, corruption,
			"this node holds the only replica of the system range, so there is nothing to repair this node from").
			WithRemedy(remedy, s.dir.Path())
	}
	return nil
}

// onCorruption stops the node after corruption was detected in a store. It is called when a file
// fails its checksum, or when a replica's log has lost its last entries. The next start repairs the
// node if possible.
func (s *stores) onCorruption(store string, err error) {
	s.listener.Corrupted(observe.StoreError{Store: store, Err: err})
	err = fault.Wrap(fault.Corrupt, err, "the %s store is corrupt", store)
	s.mu.Lock()
	opening := s.opening
	if opening {
		s.corruption = err
	}
	s.mu.Unlock()
	if opening {
		return
	}
	if repairErr := s.repairable(err); repairErr != nil {
		s.fail(repairErr)
		return
	}
	if merr := s.dir.MarkCorrupt(err.Error(), time.Now()); merr != nil {
		s.logger.Error("cannot record that a store is corrupt", "err", merr)
	}
	s.fail(fault.Wrap(fault.Corrupt, err, "this node must stop, because its stores have to be replaced").
		WithRemedy("check the disk, then start the node again; the node then quarantines its corrupt stores and gets " +
			"new replicas from other nodes"))
}

// failRejected stops the node because the cluster has rejected its data directory. The directory is
// stale or a copy, so it lacks writes and votes that this node has acknowledged. failRejected also
// writes a marker file, which prevents the node from restarting with this directory.
func (s *stores) failRejected(reason string) {
	if err := s.dir.MarkRejected(reason); err != nil {
		s.logger.Error("cannot record that the cluster has rejected this data directory", "err", err)
	}
	s.fail(rejectedDirectoryError(s.dir.Path(), reason))
}

// rejectedDirectoryError returns the error for a data directory that the cluster has rejected.
func rejectedDirectoryError(path, reason string) error {
	return fault.New(fault.Invalid, "the cluster has rejected data directory %s: %s", path, reason).
		WithRemedy(
			"give this node an empty --data-dir: it will join as a new node and get replicas from the other nodes")
}
