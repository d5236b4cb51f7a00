// Package chain keeps the logs of a range's replicas equal by chain replication. Writes enter at
// the head and pass through every member; the tail commits what all have saved. It owns the order
// of members, what each knows of its neighbours, and the rounds that confirm head and tail. It does
// not decide who is a member, and does not know the meaning of entries, the place of the log, or
// how messages travel.
//
// A Machine is not safe for concurrent use.
package chain

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Machine is one replica of a chain. Step, Notice and Propose change it. Ready returns work for the
// host, and the host calls Applied and Saved when the work is done.
type Machine struct {
	opts Options
	now  clock.Mono
	log  entries

	epoch     uint64 // of the latest record or fence that this replica took
	place     place  // in that epoch
	termStart uint64 // the index of the first entry of the term, at the head

	commit     uint64
	dispatched uint64 // up to here the host was given entries to apply
	saving     saving
	state      applied

	snapshot *replication.SnapshotMeta // taken, and to be returned by Ready
	pending  bool                      // Ready may have something to return
	bodies   replication.Bodies
}

// New returns the machine of a replica, as its host saved it. It takes part in nothing before a
// notice of a higher epoch comes, because it does not know what it did in the present one.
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
	// A new log is saved with the epoch before its first one, which the replica may have been about
	// to begin. Nothing is saved yet of a range that a split makes, or that comes with a snapshot.
	if o.Restarted && o.HardState.Term+1 == o.Config.Epoch {
		m.epoch = o.Config.Epoch
	}
	m.log.broken = m.broken
	m.place = place{config: o.Config}
	m.pending = m.commit > m.dispatched || m.saving.epoch < m.epoch
	return m, nil
}

// Notice takes news from the host.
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

// Propose appends an entry to the head's log and returns where it stands. It fails with NotLeader
// at other replicas, and with Busy while too much is not committed yet; then nothing was appended.
// The caller must not change data any more.
func (m *Machine) Propose(t base.EntryType, data []byte) (base.LogMark, error) {
	switch {
	case len(data) == 0 || t == base.EntryConfiguration:
		return base.LogMark{}, fault.New(fault.Invalid,
			"an entry of type %d and %d bytes cannot be proposed to a chain", t, len(data)).
			OnRange(m.opts.Range)
	case !m.place.isHead():
		return base.LogMark{}, fault.NotLeaderOf(m.opts.Range, 0)
	case m.log.bytes > m.opts.MaxUncommittedBytes:
		return base.LogMark{}, fault.New(fault.Busy, "the chain of range %d has %d bytes of writes under way",
			m.opts.Range, m.log.bytes).
			OnRange(m.opts.Range).WithRemedy("try again")
	}
	return m.order(t, data), nil
}

// order appends an entry in the head's term.
func (m *Machine) order(t base.EntryType, data []byte) base.LogMark {
	e := base.Entry{Index: m.log.last.Index + 1, Term: m.place.config.Term, Type: t, Data: data}
	m.log.append(e)
	m.place.verified = e.Index
	m.pending = true
	return m.log.last
}

// Stop is the last call. The machine holds no memory of the node's shares.
func (m *Machine) Stop() {}

// Status describes the machine and its chain.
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

// broken panics: the machine contradicts itself, or cannot read its log.
func (m *Machine) broken(kind fault.Kind, format string, v ...any) {
	panic(fault.New(kind, "chain, replica %d: "+format, append([]any{m.opts.Replica}, v...)...).OnRange(m.opts.Range))
}
