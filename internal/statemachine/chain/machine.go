// Package chain replicates a range's log with chain replication. Writes enter at the head and pass
// through every member. The tail commits the entries that all members have persisted. As in CRAQ,
// every member can serve reads.
//
// The package implements one replica as a deterministic state machine without I/O. The replica
// tracks the order of the members and the progress of its neighbours. The head and the tail
// exchange messages with other members to confirm that they still have their roles.
//
// The placement service decides the membership. The code that uses this package is called the host.
// The host interprets entries, stores the log and transports messages.
//
// A Machine is not safe for concurrent use.
package chain

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Machine is the state machine of one chain replica. Its inputs are Step, Notice and Propose. Its
// output is Ready, which returns work for the caller (the host). The host calls Applied and Saved
// when that work is done.
type Machine struct {
	opts Options
	now  clock.Mono
	log  entries

	epoch     uint64 // the highest configuration epoch in which the replica has been configured or fenced
	place     place  // the replica's state in the current epoch
	termStart uint64 // index of the first entry in the current term; used only by the chain's head

	commit     uint64
	dispatched uint64 // entries up to this index have been passed to the host to apply
	saving     saving
	state      applied

	snapshot *replication.SnapshotMeta // a snapshot that was accepted, and that the next Ready will return
	pending  bool                      // a call of Ready might return work
	bodies   replication.Bodies
}

// New returns the Machine for a replica, initialized from its persisted state. The replica stays
// inactive until it receives a configuration whose epoch is higher than the persisted one. It
// cannot rejoin the persisted epoch, because it does not know what it did in that epoch before the
// restart.
func New(o Options) (*Machine, error) {
	if err := o.Validate(); err != nil {
		return nil, err
	}
	appliedTerm, err := o.Log.Term(o.Applied)
	if err != nil {
		return nil, err
	}
	last := o.Log.Last()
	lastTerm, err := o.Log.Term(last)
	if err != nil {
		return nil, err
	}
	m := &Machine{
		opts: o, now: o.Started, epoch: o.HardState.Term,
		log:    entries{stored: o.Log, first: last + 1, last: base.LogMark{Index: last, Term: lastTerm}},
		commit: o.HardState.Commit, dispatched: o.Applied,
		saving: saving{submitted: last, saved: last, epoch: o.HardState.Term, submittedEpoch: o.HardState.Term},
		state:  applied{mark: base.LogMark{Index: o.Applied, Term: appliedTerm}, config: o.Config},
	}
	// A new log is created with its persisted epoch set to the chain's first epoch minus one. A
	// replica that restarts with that value may already have participated in the first epoch, so
	// treat that epoch as used. This does not apply after a split or a snapshot, because such a
	// replica has persisted nothing yet.
	if o.Restarted && o.HardState.Term+1 == o.Config.Epoch {
		m.epoch = o.Config.Epoch
	}
	m.log.broken = m.broken
	m.place = place{config: o.Config}
	m.pending = m.commit > m.dispatched || m.saving.epoch < m.epoch
	return m, nil
}

// Notice handles a notification, such as a tick, from the code that drives the Machine.
func (m *Machine) Notice(now clock.Mono, n replication.Notice) {
	m.now = now
	switch n := n.(type) {
	case replication.Tick:
		m.tick()
	case replication.Configure:
		m.install(n.Configuration)
	case replication.Fence:
		m.fence(n.Epoch)
	case replication.SnapshotSent:
		m.snapshotSent(n)
	}
}

// Propose appends an entry to the head's log and returns its index and term. It fails with
// NotLeader on any other replica, and with Busy while too much data is uncommitted. Nothing is
// appended on failure. The caller must not modify data afterwards.
func (m *Machine) Propose(t base.EntryType, data []byte) (base.LogMark, error) {
	switch {
	case len(data) == 0 || t == base.EntryConfiguration:
		return base.LogMark{}, fault.New(fault.Invalid,
			"cannot propose an entry of type %d with %d bytes: a chain accepts neither empty entries nor "+
				"configuration entries as proposals", t, len(data)).
			OnRange(m.opts.Range)
	case !m.place.isHead():
		return base.LogMark{}, fault.NotLeaderOf(m.opts.Range, 0)
	case m.log.bytes > m.opts.MaxUncommittedBytes:
		return base.LogMark{}, fault.New(fault.Busy, "the chain of range %d has too many writes in flight (%d bytes)",
			m.opts.Range, m.log.bytes).
			OnRange(m.opts.Range).WithRemedy("back off and retry")
	}
	return m.order(t, data), nil
}

// order appends an entry to the head's log in the current term, and returns the entry's index and
// term.
func (m *Machine) order(t base.EntryType, data []byte) base.LogMark {
	e := base.Entry{Index: m.log.last.Index + 1, Term: m.place.config.Term, Type: t, Data: data}
	m.log.append(e)
	m.place.verified = e.Index
	m.pending = true
	return m.log.last
}

// Stop must be the last call on the Machine. It does nothing, because a chain Machine has no shared
// memory to release.
func (m *Machine) Stop() {}

// Status returns the state of the replica and its view of the chain.
func (m *Machine) Status() replication.Status {
	p := &m.place
	s := replication.Status{
		Epoch:     m.saving.epoch,
		Term:      p.config.Term,
		IsLeader:  p.isHead(),
		LastIndex: m.log.last.Index,
		LastTerm:  m.log.last.Term,
		Commit:    m.commit,
		Applied:   m.state.mark.Index,
		Pending:   m.pending,
		Role:      p.role,
		Active:    p.active && m.saving.epoch == m.epoch,
		Fenced:    !p.active,
		Effective: m.effective(),
		Saved:     m.saving.saved,
		EntrySize: m.log.appended.mean(),
	}
	if p.config.Epoch == m.epoch && (p.active || p.head != m.opts.Replica) {
		s.Leader = p.head
	}
	if s.IsLeader {
		s.TermStart = m.termStart
	}
	s.WaitsFor, s.Since = m.waitsFor()
	if p.active {
		s.Keep = p.keep()
		s.Commits, s.Quiescent = p.tail, !m.pending && p.quiescent(m.commit)
		if p.role == base.RoleServing {
			s.LeaseAfter = p.leaseAfter()
		}
	}
	return s
}

// broken panics. It is called when an invariant is violated or the log cannot be read.
func (m *Machine) broken(kind fault.Kind, format string, v ...any) {
	panic(fault.New(kind, "chain, replica %d: "+format, append([]any{m.opts.Replica}, v...)...).OnRange(m.opts.Range))
}
