package chain

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// saving tracks how much of the log, and which configuration epoch, have been written to disk.
type saving struct {
	inFlight       []save // saves that have not completed, oldest first
	submitted      uint64 // last log index that the host has been asked to persist
	saved          uint64 // the log is durable up to this index
	epoch          uint64 // the latest configuration epoch that is durable
	submittedEpoch uint64 // the latest configuration epoch that the host was asked to persist
}

// save describes one disk write in progress. The host, which is the code that drives the Machine,
// starts such a write to persist a Ready.
type save struct {
	end   uint64 // the last index in the save; lowered if the log is truncated during the save
	epoch uint64
	begun clock.Mono
}

// diskStalledSince returns when the oldest unfinished disk write started, if it has been running
// for at least probeTicks ticks. Otherwise it returns 0.
func (m *Machine) diskStalledSince() clock.Mono {
	if s := &m.saving; len(s.inFlight) > 0 && m.now.Sub(s.inFlight[0].begun) >= probeTicks*m.opts.Tick {
		return s.inFlight[0].begun
	}
	return 0
}

// truncate records that the entries above index i will be replaced. They no longer count as saved
// or as submitted for saving.
func (s *saving) truncate(i uint64) {
	s.submitted, s.saved = min(s.submitted, i), min(s.saved, i)
	for n := range s.inFlight {
		s.inFlight[n].end = min(s.inFlight[n].end, i)
	}
}

// applied tracks how far the range's state machine has applied the log.
type applied struct {
	mark    base.LogMark
	config  replication.Configuration // the most recent configuration that has been applied
	configs []configuration           // configurations passed to the host but not applied yet
}

type configuration struct {
	at uint64
	replication.Configuration
}

// note records the chain configurations that are contained in the given entries. Call it before the
// entries are applied.
func (a *applied) note(entries []base.Entry) error {
	for i := range entries {
		if e := &entries[i]; e.Type == base.EntryConfiguration {
			c := configuration{at: e.Index}
			if err := c.Decode(e.Data); err != nil {
				return err
			}
			a.configs = append(a.configs, c)
		}
	}
	return nil
}

// Saved notifies the Machine that the oldest in-flight save is durable.
func (m *Machine) Saved(now clock.Mono) {
	m.now = now
	s := &m.saving
	if len(s.inFlight) == 0 {
		m.broken(fault.Internal, "the Saved method was called, but no log write was in flight")
	}
	done := s.inFlight[0]
	s.inFlight = slices.Delete(s.inFlight, 0, 1)
	s.saved, s.epoch = max(s.saved, done.end), done.epoch
	m.place.saved = s.epoch == m.epoch
	m.pending = true
	m.advance()
}

// Applied notifies the Machine that the range's state machine has applied the log up to mark.
func (m *Machine) Applied(mark base.LogMark) {
	a := &m.state
	a.mark = mark
	for len(a.configs) > 0 && a.configs[0].at <= mark.Index {
		a.config = a.configs[0].Configuration
		a.configs = a.configs[1:]
	}
}

// effective reports whether the replica has applied the log entry that contains the current chain
// configuration. Such a replica has also applied every entry that was committed under earlier
// configurations.
func (m *Machine) effective() bool { return m.state.config.Epoch >= m.epoch }

// durable returns the highest log index that this replica and all replicas before it in the chain
// have persisted. Only entries that are known to match the head's log count.
func (m *Machine) durable() uint64 { return m.durableAfter(m.saving.saved) }

// durableAfter returns what m.durable() will return once this replica has persisted its log up to
// the given index.
func (m *Machine) durableAfter(saved uint64) uint64 {
	p := &m.place
	if saved = min(saved, p.verified); p.isHead() {
		return saved
	}
	return min(saved, p.upstreamSaved)
}

// advance raises the commit index if this replica is the tail or is syncing. The tail commits an
// entry once every replica in the write path has persisted it. A syncing replica is still copying
// data from the tail, and adopts the tail's commit index.
func (m *Machine) advance() {
	p := &m.place
	switch {
	case p.isTail():
		m.commitTo(m.durable())
	case p.active && p.role == base.RoleSyncing:
		m.commitTo(min(p.tailCommit, p.verified))
	}
}

func (m *Machine) commitTo(i uint64) {
	if i > m.commit {
		m.commit, m.pending = i, true
	}
}
