package store

import (
	"fmt"
	"maps"
	"slices"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/disk/statestore"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// recover reopens the replicas found in the log store and the state store.
func (s *Store) recover() error {
	states, err := RecoverStates(s.opts.Log, s.opts.Engine)
	if err != nil {
		return err
	}
	for _, id := range s.opts.Log.Ranges() {
		if l := s.opts.Log.Log(id); l.Damaged() && states[id] == nil {
			s.damaged.add(l)
		}
	}
	// Reopen in range ID order, so that startup is deterministic in the simulator.
	for _, id := range slices.Sorted(maps.Keys(states)) {
		rep, err := s.reopen(states[id])
		if err != nil {
			return fmt.Errorf("cannot reopen the replica of range %d: %w", id, err)
		}
		s.spans.add(rep)
		s.worker(rep.Range()).Do(func(w *scheduler.Worker) { w.Add(rep) })
	}
	return nil
}

// RecoverStates returns the state of each replica in a node's stores. It first finishes any
// removals that a crash interrupted.
func RecoverStates(log *logstore.Store, e engine.Engine) (map[base.RangeID]*command.State, error) {
	states, err := ReadStates(e)
	if err != nil {
		return nil, err
	}
	found := leftovers{log, e, states}
	for _, step := range []func() error{
		found.finishMerges, found.finishRemovals, found.addFirstStates, found.checkBothStores,
	} {
		if err := step(); err != nil {
			return nil, err
		}
	}
	return states, nil
}

// ReadStates returns the state records of all ranges in the state store.
func ReadStates(e engine.Engine) (map[base.RangeID]*command.State, error) {
	records, err := statestore.New(e).Records()
	if err != nil {
		return nil, err
	}
	states := make(map[base.RangeID]*command.State, len(records))
	for _, rec := range records {
		if states[rec.Range], err = command.DecodeState(rec.State); err != nil {
			return nil, fmt.Errorf("cannot decode the state record of range %d: %w", rec.Range, err)
		}
	}
	return states, nil
}

// firstState returns the initial replica state that is stored with a log, or nil if there is none.
func firstState(log *logstore.Log) (*command.State, error) {
	record, ok, err := log.Initial()
	if err != nil || !ok {
		return nil, err
	}
	st, err := command.DecodeState(record)
	if err != nil {
		return nil, fmt.Errorf("cannot decode the initial state record in the log of range %d: %w", log.Range(), err)
	}
	return st, nil
}

// leftovers holds what recovery finds in the log store and the state store. Its methods reconcile
// the two stores by editing the map `states`. In the end, that map holds exactly the replicas that
// must be reopened.
type leftovers struct {
	log    *logstore.Store
	engine engine.Engine
	states map[base.RangeID]*command.State
}

// finishMerges writes a tombstone for each replica that its neighbour has absorbed, and deletes its
// log. The method finishRemovals then deletes the remnant.
func (l *leftovers) finishMerges() error {
	for _, id := range slices.Sorted(maps.Keys(l.states)) {
		if st := l.states[id]; st.IsRemnant() {
			b := l.log.NewBatch()
			b.SetTombstone(logstore.Tombstone{Range: id, Replica: st.Replica})
			b.DeleteRange(id)
			if err := b.Commit(true); err != nil {
				return err
			}
		}
	}
	return nil
}

// finishRemovals completes the removal of every replica that has a tombstone. It deletes the
// replica's state and its log.
//
// This node may since have received a newer replica of the same range, whose log must be kept. The
// initial state record that is stored with the log shows which replica owns it.
func (l *leftovers) finishRemovals() error {
	tombstones, err := l.log.Tombstones()
	if err != nil {
		return err
	}
	for _, t := range tombstones {
		st := l.states[t.Range]
		if st == nil || st.Replica != t.Replica {
			continue
		}
		delete(l.states, t.Range)
		first, err := firstState(l.log.Log(t.Range))
		if err != nil {
			return err
		}
		if first == nil || first.Replica == t.Replica {
			if err := l.deleteLog(t.Range); err != nil {
				return err
			}
		}
		if err := erase(l.engine, &st.Descriptor); err != nil {
			return err
		}
	}
	return nil
}

// addFirstStates adds to l.states the replicas that were created but never flushed to the state
// store. It uses the initial state record that is stored in each such replica's log.
//
// If such a replica has a tombstone, addFirstStates deletes its log instead. It leaves the state
// store alone, because the replica's state is already gone. Any keys in the replica's initial span
// could now belong to other ranges.
func (l *leftovers) addFirstStates() error {
	for _, id := range l.log.Ranges() {
		if l.states[id] != nil || l.log.Log(id).Damaged() {
			continue
		}
		first, err := firstState(l.log.Log(id))
		if err != nil {
			return err
		}
		if first == nil {
			continue // the replica's creation never completed
		}
		removed, err := l.log.HasTombstone(logstore.Tombstone{Range: id, Replica: first.Replica})
		if err != nil {
			return err
		}
		if !removed {
			l.states[id] = first
			continue
		}
		if err := l.deleteLog(id); err != nil {
			return err
		}
	}
	return nil
}

// deleteLog deletes the log of a removed replica. Only an earlier release can have left such a log
// behind. That release deleted a replica's state before its log, and could crash between the two
// steps.
func (l *leftovers) deleteLog(r base.RangeID) error {
	b := l.log.NewBatch()
	b.DeleteRange(r)
	return b.Commit(true)
}

// reopen creates a replica from its saved state, after reconciling its log with the applied index
// (S4).
func (s *Store) reopen(st *command.State) (*replica.Replica, error) {
	log := s.opts.Log.Log(st.Descriptor.Range)
	replica.Begin(st, log.ProtocolEpoch())
	rec, err := logstore.Recover(st.Descriptor.Range, log.HardState(), log, st.Applied)
	if err != nil {
		return nil, err
	}
	b := s.opts.Log.NewBatch()
	if rec.Reset {
		b.Reset(log, st.Applied)
	}
	if log.Damaged() { // a snapshot has restored the state
		b.SetDamaged(log, false)
		s.damaged.remove(log.Range())
	}
	if rec.HardState != log.HardState() {
		b.SetHardState(log, rec.HardState)
	}
	// No fsync is needed: after a crash, recovery would compute the same changes again.
	if err := b.Commit(false); err != nil {
		return nil, err
	}
	return s.newReplica(st, rec.HardState, true)
}

// checkBothStores returns a Corrupt error if a replica exists in only one of the log store and the
// state store.
//
// Newly created replicas are exempt (S3). A crash just after a split can lose either the log or the
// state of the new range. That is harmless, because replaying the split recreates the lost part.
func (l *leftovers) checkBothStores() error {
	tombstones, err := l.log.Tombstones()
	if err != nil {
		return err
	}
	for _, r := range l.log.Ranges() {
		removed := slices.ContainsFunc(tombstones, func(t logstore.Tombstone) bool { return t.Range == r })
		log := l.log.Log(r)
		if l.states[r] == nil && !removed && !log.Damaged() && log.Truncated().Index > command.FirstMark.Index {
			return fault.New(fault.Corrupt, "range %d is in the log store but missing from the state store",
				r).OnRange(r)
		}
	}
	for _, r := range slices.Sorted(maps.Keys(l.states)) {
		if !l.log.Log(r).Exists() && l.states[r].Applied != command.FirstMark {
			return fault.New(fault.Corrupt, "range %d is in the state store but missing from the log store",
				r).OnRange(r)
		}
	}
	return nil
}
