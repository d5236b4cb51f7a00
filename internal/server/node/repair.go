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
	if why, refused, err := s.dir.Refused(); err != nil || refused {
		return errors.Join(err, refusedDirectory(s.dir.Path(), why))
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
		if err := s.setAside(what); err != nil {
			return err
		}
	}
	if err = s.try(); fault.KindOf(err) == fault.Corrupt {
		err = s.repair(err)
	}
	return err
}

// repair sets damaged stores aside and opens new ones. The node is another instance from then on.
func (s *stores) repair(why error) error {
	if err := s.repairable(why); err != nil {
		return err
	}
	if err := s.closeEngines(); err != nil {
		s.logger.Warn("closing a damaged store", "err", err)
	}
	if err := s.dir.MarkCorrupt(why.Error(), time.Now()); err != nil {
		return err
	}
	if err := s.setAside(why.Error()); err != nil {
		return err
	}
	return s.try()
}

func (s *stores) setAside(what string) error {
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
func (s *stores) repairable(damage error) error {
	f := fault.As(damage)
	id, err := bootstrap.SavedIdentity(s.dir)
	switch {
	case err != nil:
		return fault.Wrap(f.Kind, damage, "who this node is cannot be read beside its stores either: %v", err).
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
		return fault.Wrap(f.Kind, damage,
			"with %d nodes there is one replica of everything, and nothing to repair this one from", nodes).
			WithRemedy(remedy, s.dir.Path())
	}
	if _, ok := id.System.ReplicaOn(id.Node); ok && len(id.System.Replicas) == 1 {
		return fault.Wrap(f.Kind, damage,
			"this node holds the only replica of the system range, so there is nothing to repair it from").
			WithRemedy(remedy, s.dir.Path())
	}
	return nil
}

// damaged ends the node because a file of a store failed its checksum while it was read or
// compacted, or a replica's log lost its end. The next start repairs the damage if it can.
func (s *stores) damaged(store string, err error) {
	s.listener.Corrupted(observe.StoreError{Store: store, Err: err})
	err = fault.Wrap(fault.Corrupt, err, "the %s store is damaged", store)
	s.mu.Lock()
	opening := s.opening
	if opening {
		s.damage = err
	}
	s.mu.Unlock()
	if opening {
		return
	}
	if why := s.repairable(err); why != nil {
		s.fail(why)
		return
	}
	if merr := s.dir.MarkCorrupt(err.Error(), time.Now()); merr != nil {
		s.logger.Error("cannot note that a store is damaged", "err", merr)
	}
	s.fail(fault.Wrap(fault.Corrupt, err, "this node needs new stores").
		WithRemedy("check the disk, then start the node again: it sets its stores aside and gets new replicas from " +
			"other nodes"))
}

// refused ends the node because its data directory is an old one, or a copy: it lacks writes and
// votes that the node has acknowledged since. A restart would not heal that, so refused leaves a
// note in the directory.
func (s *stores) refused(why string) {
	if err := s.dir.MarkRefused(why); err != nil {
		s.logger.Error("cannot note that the cluster refuses this data directory", "err", err)
	}
	s.fail(refusedDirectory(s.dir.Path(), why))
}

// refusedDirectory returns the error for a data directory that the cluster refuses.
func refusedDirectory(path, why string) error {
	return fault.New(fault.Invalid, "the cluster refuses data directory %s: %s", path, why).
		WithRemedy("give this node an empty --data-dir: it joins as a new node, with replicas from the others")
}
