package node

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/disk/pebbleengine"
	"github.com/almanacdb/almanac/internal/server/bootstrap"
	"github.com/almanacdb/almanac/internal/server/format1"
)

// A corrupt store is fatal (S6): the node records the corruption in its data directory and exits.
// The next start repairs the state store, which costs only the replicas that are unreadable (S10).
// If that is not possible or does not help, the node rebuilds; see rebuild.go. If the node finds
// the corruption while opening its stores or loading its replicas, it takes these steps without
// exiting.

// lock opens the data directory, but not its stores.
func (s *stores) lock(path string) (err error) {
	if s.dir, err = datadir.Open(path); err != nil {
		return err
	}
	if reason, refused, err := s.dir.Rejection(); err != nil || refused {
		return errors.Join(err, rejectedDirectoryError(s.dir.Path(), reason))
	}
	return nil
}

// load opens both stores, and converts or repairs them first if necessary.
func (s *stores) load() error {
	defer s.loaded.Store(true)
	if _, free := s.disk(); free < s.dir.Ballast() { // a start writes files that no store covers
		s.releaseBallast()
	}
	if s.dir.Outdated() {
		if err := format1.Convert(s.dir, s.logger); err != nil {
			return err
		}
	}
	rebuild, err := s.dir.Corruption()
	if err != nil {
		return err
	}
	repair, err := s.dir.Repair()
	switch {
	case err != nil:
		return err
	case rebuild != nil:
		if err := s.rebuild(rebuild); err != nil {
			return err
		}
	case repair != nil:
		return s.recoverFrom(fault.New(fault.Corrupt, "%s", repair.Reason), nil)
	}
	return s.recoverFrom(s.openEngines(), nil)
}

// recoverFrom handles an error from opening or using the stores at startup. If the error is
// corruption, recoverFrom reopens the stores after each remedy, and then calls `retry` unless it is
// nil.
func (s *stores) recoverFrom(err error, retry func() error) error {
	for _, remedy := range []func(cause error) error{s.repairState, s.markAndRebuild} {
		if fault.KindOf(err) != fault.Corrupt {
			break
		}
		if err := s.closeEngines(); err != nil {
			s.logger.Warn("cannot close a corrupt store", "err", err)
		}
		if err = remedy(err); err == nil {
			err = s.openEngines()
		}
		if err == nil && retry != nil {
			err = retry()
		}
	}
	return err
}

func (s *stores) markAndRebuild(cause error) error {
	if err := s.repairable(cause); err != nil {
		return err
	}
	if err := s.dir.MarkCorrupt(cause.Error(), time.Now()); err != nil {
		return err
	}
	m, err := s.dir.Corruption()
	if err != nil {
		return err
	}
	return s.rebuild(m)
}

// repairOptions returns the options for opening a state store that may be corrupt.
func (s *stores) repairOptions() pebbleengine.Options {
	o := s.options("state")
	o.Repair, o.Listener.Corruption = true, nil
	return o
}

// repairState removes the corrupt files of the state store, and marks the replicas that depended on
// them as damaged. It returns a Corrupt error if only a rebuild can help.
func (s *stores) repairState(cause error) (err error) {
	defer func() { err = cmp.Or(err, s.closeEngines()) }()
	if err := s.openLog(); err != nil {
		return err
	}
	id, err := bootstrap.LoggedIdentity(s.log)
	if id == nil {
		return cmp.Or(err, cause)
	}
	// The oldest releases cannot read the records of a repair.
	if err := s.convertIfProven(id); err != nil {
		return err
	}
	var plan *store.Repair
	if s.states, err = pebbleengine.Open(s.dir.State(), s.repairOptions()); err == nil {
		plan, err = store.PlanRepair(s.log, s.states)
	}
	damaged := s.log.Ranges()
	if err == nil {
		damaged = plan.Damaged
	} else if fault.KindOf(err) != fault.Corrupt {
		return err
	}
	if holdsOnlySystemReplica(id) && slices.Contains(damaged, base.SystemRange) {
		return cause // no range can work without the system range, so the files stay as they are
	}
	kept, err := s.dropDamaged(plan, damaged, cause)
	if err != nil {
		return err
	}
	if len(damaged) > 0 {
		s.logger.Error("the state store is corrupt; the damaged replicas will get their data from other nodes",
			"damage", cause, "ranges", damaged, "set_aside", kept, "remedy", "check the disk")
	}
	return s.dir.ClearRepair()
}

// dropDamaged runs a repair, or quarantines the whole state store if there is no plan for one. It
// returns the path of the files that it keeps for salvage.
func (s *stores) dropDamaged(plan *store.Repair, damaged []base.RangeID, cause error) (kept string, err error) {
	// From here on, the marker makes a start after a crash repeat the repair.
	if err := s.dir.MarkRepair(cause.Error(), time.Now()); err != nil {
		return "", err
	}
	if plan == nil {
		if err := cmp.Or(store.MarkDamaged(s.log, damaged), s.closeEngines()); err != nil {
			return "", err
		}
		return s.dir.QuarantineState(time.Now())
	}
	m, err := s.dir.Repair()
	if err == nil && len(damaged) > 0 {
		kept, err = s.dir.KeepState(m)
	}
	if err != nil {
		return "", err
	}
	return kept, plan.Run()
}

// onCorruption stops the node after corruption was detected in a store. It is called when a file
// fails its checksum, or when a replica's log has lost its last entries. The next start repairs the
// node if possible.
func (s *stores) onCorruption(store string, err error) {
	s.listener.Corrupted(observe.StoreError{Store: store, Err: err})
	err = fault.Wrap(fault.Corrupt, err, "the %s store is corrupt", store)
	// Only the first report counts. A replica that has failed to read the state store also reports
	// it, and cannot tell which store it was. The lock makes it wait for the marker.
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.corruption != nil {
		return
	}
	if s.corruption = err; s.opening {
		return
	}
	mark := s.dir.MarkRepair
	if store != "state" {
		if err := s.repairable(err); err != nil {
			s.fail(err)
			return
		}
		mark = s.dir.MarkCorrupt
	}
	if err := mark(err.Error(), time.Now()); err != nil {
		s.logger.Error("cannot record that a store is corrupt", "err", err)
	}
	s.fail(fault.Wrap(fault.Corrupt, err, "this node must restart to repair itself").
		WithRemedy("check the disk, then start the node again; it then gets what it has lost from other nodes"))
}

// failRejected stops the node because the cluster has rejected its data directory. The directory is
// stale or a copy, so it lacks writes and votes that this node has acknowledged.
func (s *stores) failRejected(reason string) { s.fail(s.markRejected(reason)) }

// markRejected writes a marker file, and returns the error with which the node exits. Without the
// marker, a supervisor would keep restarting a copy, which could take over while its original
// restarts.
func (s *stores) markRejected(reason string) error {
	if err := s.dir.MarkRejected(reason); err != nil {
		s.logger.Error("cannot record that the cluster has rejected this data directory", "err", err)
	}
	return rejectedDirectoryError(s.dir.Path(), reason)
}

// rejectedDirectoryError returns the error for a data directory that the cluster has rejected. The
// node cannot know whether the directory has the last good copy of a range.
func rejectedDirectoryError(path, reason string) error {
	return fault.New(fault.Invalid, "the cluster has rejected data directory %s: %s", path, reason).
		WithRemedy("keep this directory until `almanac cluster status` reports no problem, because " +
			"`almanac backup salvage` can still read it; to add this machine as a new node, start it with " +
			"another, empty --data-dir")
}
