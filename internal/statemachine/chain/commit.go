package chain

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// saving is what the host has saved of this replica's log, and what it is saving.
type saving struct {
	inFlight       []save // oldest first
	submitted      uint64 // up to here the log was given to the host
	saved          uint64 // up to here it is durable
	epoch          uint64 // the latest epoch that is durable
	submittedEpoch uint64 // the latest epoch that was given to the host
}

// save is the part of a Ready that is being saved.
type save struct {
	end   uint64 // of the log, as far as it still stands
	epoch uint64
	begun clock.Mono
}

// diskStalledSince returns since when the oldest save is under way, if that is longer than a disk should take;
// else 0.
func (m *Machine) diskStalledSince() clock.Mono {
	if s := &m.saving; len(s.inFlight) > 0 && m.now.Sub(s.inFlight[0].begun) >= probeTicks*m.opts.Tick &&
		!plant.On(plant.DiskUnblamed) {
		return s.inFlight[0].begun
	}
	return 0
}

// truncate forgets what was or is being saved above index i, because other entries take its place.
func (s *saving) truncate(i uint64) {
	s.submitted, s.saved = min(s.submitted, i), min(s.saved, i)
	for n := range s.inFlight {
		s.inFlight[n].end = min(s.inFlight[n].end, i)
	}
}

// applied is the state machine's place in the log.
type applied struct {
	mark    base.LogMark
	config  replication.Configuration // of the latest configuration entry up to mark
	configs []configuration           // given to the host and not applied yet
}

type configuration struct {
	at uint64
	replication.Configuration
}

// note notes the configurations among entries that are to be applied.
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

// Saved says that the oldest save under way is durable.
func (m *Machine) Saved(now clock.Mono) {
	m.now = now
	s := &m.saving
	if len(s.inFlight) == 0 {
		m.broken(fault.Internal, "was told of a save that it did not ask for")
	}
	done := s.inFlight[0]
	s.inFlight = slices.Delete(s.inFlight, 0, 1)
	s.saved, s.epoch = max(s.saved, done.end), done.epoch
	m.place.saved = s.epoch == m.epoch
	m.pending = true
	m.advance()
}

// Applied says that the state machine holds everything up to mark.
func (m *Machine) Applied(mark base.LogMark) {
	a := &m.state
	a.mark = mark
	for len(a.configs) > 0 && a.configs[0].at <= mark.Index {
		a.config = a.configs[0].Configuration
		a.configs = a.configs[1:]
	}
}

// effective says whether the state machine holds all that was committed before this epoch.
func (m *Machine) effective() bool { return m.state.config.Epoch >= m.epoch }

// durable returns up to where this replica and all before it have saved what the head ordered.
func (m *Machine) durable() uint64 { return m.durableAfter(m.saving.saved) }

// durableAfter returns what durable will return once this replica has saved its log up to an index.
func (m *Machine) durableAfter(saved uint64) uint64 {
	p := &m.place
	if saved = min(saved, p.verified); p.isHead() || plant.On(plant.ChainCommitsOnOwnSave) {
		return saved
	}
	return min(saved, p.upstreamSaved)
}

// advance raises the commit index where this replica decides or hears of it.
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
