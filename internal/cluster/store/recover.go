package store

import (
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/disk/statestore"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// recover brings back the replicas found in the two stores, and deletes what is left of those that
// were removed.
func (s *Store) recover() error {
	states, err := readStates(s.state)
	if err != nil {
		return err
	}
	found := leftovers{s.opts.Log, s.opts.Engine, states}
	if err := found.finishRemovals(); err != nil {
		return err
	}
	if err := found.addFirstStates(); err != nil {
		return err
	}
	if err := found.checkBothStores(); err != nil {
		return err
	}
	// Reopen in the order of range ids, so that a simulator can repeat the start.
	for _, id := range slices.Sorted(maps.Keys(states)) {
		rep, err := s.reopen(states[id])
		if err != nil {
			return fmt.Errorf("range %d: %w", id, err)
		}
		s.spans.add(rep)
		s.worker(rep.Range()).Do(func(w *scheduler.Worker) { w.Add(rep) })
	}
	return nil
}

// readStates returns the states in the state store.
func readStates(store *statestore.Store) (map[base.RangeID]*command.State, error) {
	records, err := store.Records()
	if err != nil {
		return nil, err
	}
	states := make(map[base.RangeID]*command.State, len(records))
	for _, rec := range records {
		if states[rec.Range], err = command.DecodeState(rec.State); err != nil {
			return nil, fmt.Errorf("state record of range %d: %w", rec.Range, err)
		}
	}
	return states, nil
}

// firstState returns the state with which the replica began that a log belongs to; nil if the log
// has none.
func firstState(log *logstore.Log) (*command.State, error) {
	record, ok, err := log.Initial()
	if err != nil || !ok {
		return nil, err
	}
	st, err := command.DecodeState(record)
	if err != nil {
		return nil, fmt.Errorf("first state record of range %d: %w", log.Range(), err)
	}
	return st, nil
}

// leftovers are what a start finds in the two stores, until only replicas that go on are left of
// it.
type leftovers struct {
	log    *logstore.Store
	engine engine.Engine
	states map[base.RangeID]*command.State
}

// finishRemovals deletes the states of removed replicas. A range may have begun another replica
// here since, with a log that has its first state.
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

// addFirstStates adds the replicas that were created and never flushed: only their logs have a
// state. The log of a removed replica says nothing: its state is deleted already, and others may
// own what it began with.
func (l *leftovers) addFirstStates() error {
	for _, id := range l.log.Ranges() {
		if l.states[id] != nil {
			continue
		}
		first, err := firstState(l.log.Log(id))
		if err != nil {
			return err
		}
		if first == nil {
			continue // never became a replica
		}
		removed, err := l.log.HasTombstone(logstore.Tombstone{Range: id, Replica: first.Replica})
		if err != nil {
			return err
		}
		if !removed {
			l.states[id] = first
			continue
		}
		if plant.On(plant.LogOutlivesState) {
			err = erase(l.engine, &first.Descriptor)
		}
		if err := errors.Join(err, l.deleteLog(id)); err != nil {
			return err
		}
	}
	return nil
}

// deleteLog deletes the log of a removed replica. Only a build that deleted states first can have
// left one, when it crashed during a removal.
func (l *leftovers) deleteLog(r base.RangeID) error {
	b := l.log.NewBatch()
	b.DeleteRange(r)
	return b.Commit(true)
}

// reopen makes a replica from its saved state, by rule S4.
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
	if rec.HardState != log.HardState() {
		b.SetHardState(log, rec.HardState)
	}
	// The next start would come to the same, so this needs no sync of its own.
	if err := b.Commit(false); err != nil {
		return nil, err
	}
	return s.newReplica(st, rec.HardState, !plant.On(plant.SplitForgetsPromise) || st.Applied != command.FirstMark)
}

// checkBothStores refuses a start without a part of a store. One half of a replica alone is no damage if
// it is new (S3): a crash may take the log of a range that was just split off, or its state, which
// the replay of the split makes anew.
func (l *leftovers) checkBothStores() error {
	tombstones, err := l.log.Tombstones()
	if err != nil {
		return err
	}
	for _, r := range l.log.Ranges() {
		removed := slices.ContainsFunc(tombstones, func(t logstore.Tombstone) bool { return t.Range == r })
		if l.states[r] == nil && !removed && l.log.Log(r).Truncated().Index > command.FirstMark.Index {
			return fault.New(fault.Corrupt, "the state store holds nothing of range %d, which the log store holds",
				r).OnRange(r)
		}
	}
	for _, r := range slices.Sorted(maps.Keys(l.states)) {
		if !l.log.Log(r).Exists() && l.states[r].Applied != command.FirstMark {
			return fault.New(fault.Corrupt, "the log store holds nothing of range %d, which the state store holds",
				r).OnRange(r)
		}
	}
	return nil
}
