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

// A damaged store ends the node (S6). The node notes that in its data directory. The next start,
// which is this one if the damage shows while the stores are opened, sets both stores aside and
// begins with empty ones, as another instance of the node. The cluster replaces the replicas that
// it held.

// open opens the data directory and both stores in it, after a repair if they need one.
func (s *stores) open(path string) (err error) {
	if s.dir, err = datadir.Open(path); err != nil {
		return err
	}
	if reason, refused, err := s.dir.Refused(); err != nil || refused {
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
		if err := s.repairable(fault.New(fault.Corrupt, "marked as damaged: %s", what)); err != nil {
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

// repair sets damaged stores aside and opens new ones. The node is another instance from then on.
func (s *stores) repair(cause error) error {
	if err := s.repairable(cause); err != nil {
		return err
	}
	if err := s.closeEngines(); err != nil {
		s.logger.Warn("closing a damaged store", "err", err)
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
		err = s.dir.Renewed()
	}
	if err != nil {
		return err
	}
	s.logger.Error("a store is damaged; both are set aside, and the replicas in them are lost: the cluster makes new "+
		"ones of each range that has a majority left",
		"damage", what, "set_aside", strings.Join(aside, " "),
		"remedy", "check the disk; remove what was set aside once `almanac cluster status` names no problem")
	return nil
}

// repairable returns nil if other nodes can repair the damage. Otherwise the error says why not.
func (s *stores) repairable(corruption error) error {
	f := fault.As(corruption)
	id, err := bootstrap.SavedIdentity(s.dir)
	switch {
	case err != nil:
		return fault.Wrap(f.Kind, corruption, "who this node is cannot be read beside its stores either: %v", err).
			WithRemedy("%s", fault.As(err).Remedy)
	case id == nil:
		return f
	}
	const remedy = "check the disk, and restore %s from a copy; three nodes and more repair one another"
	nodes := 0
	for _, n := range id.Known {
		if n.Peer != "" { // else another node has taken its place
			nodes++
		}
	}
	if nodes = max(nodes, len(id.Bootstrap.Nodes)); catalogue.DefaultReplicas(nodes) == 1 {
		return fault.Wrap(f.Kind, corruption,
			"with %d nodes there is one replica of everything, and nothing to repair this one from", nodes).
			WithRemedy(remedy, s.dir.Path())
	}
	if _, ok := id.System.ReplicaOn(id.Node); ok && len(id.System.Replicas) == 1 {
		return fault.Wrap(f.Kind, corruption,
			"this node holds the only replica of the system range, so there is nothing to repair it from").
			WithRemedy(remedy, s.dir.Path())
	}
	return nil
}

// onCorruption ends the node because a file of a store failed its checksum while it was read or
// compacted, or a replica's log lost its end. The next start repairs the damage if it can.
func (s *stores) onCorruption(store string, err error) {
	s.listener.Corrupted(observe.StoreError{Store: store, Err: err})
	err = fault.Wrap(fault.Corrupt, err, "the %s store is damaged", store)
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
		s.logger.Error("cannot note that a store is damaged", "err", merr)
	}
	s.fail(fault.Wrap(fault.Corrupt, err, "this node needs new stores").
		WithRemedy("check the disk, then start the node again: it sets its stores aside and gets new replicas from " +
			"other nodes"))
}

// failRejected ends the node because its data directory is an old one, or a copy: it lacks writes and
// votes that the node has acknowledged since. A restart would not heal that, so refused leaves a
// note in the directory.
func (s *stores) failRejected(reason string) {
	if err := s.dir.MarkRefused(reason); err != nil {
		s.logger.Error("cannot note that the cluster refuses this data directory", "err", err)
	}
	s.fail(rejectedDirectoryError(s.dir.Path(), reason))
}

// rejectedDirectoryError returns the error for a data directory that the cluster refuses.
func rejectedDirectoryError(path, reason string) error {
	return fault.New(fault.Invalid, "the cluster refuses data directory %s: %s", path, reason).
		WithRemedy("give this node an empty --data-dir: it joins as a new node, with replicas from the others")
}
