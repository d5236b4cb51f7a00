package replica

import (
	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// A range switches its replication protocol in three steps (C7):
//   1. The leader appends a seal, the final entry of the log. A replica applies nothing after the
//      seal.
//   2. Each replica flushes its state, and then reports to the placement service that it has
//      applied the seal.
//   3. The placement service records a new configuration that consists of the replicas that have
//      reported. Each of those replicas starts a new protocol epoch with the same state, an empty
//      log and a new Machine.
//
// Requests that arrive during the switch are queued.

// ProtocolSwitcher provides the node services that a replica needs to switch its replication
// protocol.
type ProtocolSwitcher interface {
	// Flush asynchronously makes the replica's applied state durable, and then sends the replica a
	// Flushed item.
	Flush(r base.RangeID)
	// Machine creates the Machine for a new protocol epoch, using the protocol named in the state's
	// descriptor.
	Machine(st *command.State, hs replication.HardState) (Machine, error)
}

// switchState tracks a replica's progress through a switch of replication protocol.
type switchState struct {
	r        *Replica
	sealTerm uint64                  // term in which this replica appended the seal (the log's final entry), or 0
	durable  bool                    // the seal has been applied, and that state survives a crash
	next     *logstore.ProtocolEpoch // the new protocol epoch while it is being written to the log store
	// sequence number of the log store write that saves `next`; 0 until that write has begun
	save uint64
}

// Seal asks a range's leader to append a seal, the final entry of the log. A range is sealed before
// it switches to another replication protocol, and before its keyspace or topic is deleted. Done
// receives nil once the seal has been applied.
type Seal struct {
	Seal  replication.Seal
	Until clock.Mono  // deadline; 0 means none
	Done  func(error) // called once, on the worker; it must not block
}

// Reject implements Item.
func (s *Seal) Reject(cause error) { s.Done(cause) }

// Deadline implements Item.
func (s *Seal) Deadline() clock.Mono { return s.Until }

func (s *Seal) deliver(r *Replica, _ clock.Mono) {
	if r.leaderFor(s) == nil {
		return
	}
	if !s.Seal.Ends(&r.state.Descriptor) {
		s.Reject(sealRejected(r.id))
		return
	}
	mark, err := r.machine.Propose(base.EntryProtocolSwitch, s.Seal.Append(nil))
	if err != nil {
		s.Reject(err)
		return
	}
	r.appended.add(mark, &Proposal{Until: s.Until, Done: func(res command.Result, err error) {
		s.Done(res.Outcome(err))
	}})
	r.switching.sealTerm = mark.Term
	r.stopLeading(r.notLeader()) // the rejected requests will be retried, and the retries wait for the protocol switch
}

func sealRejected(r base.RangeID) *fault.Error {
	return fault.New(fault.CompareFailed,
		"cannot change the replication protocol: range %d has changed since the request was made, or already uses "+
			"the requested protocol", r).OnRange(r)
}

// sealed reports whether the log has been ended by a seal (its final entry). A sealed replica
// serves no requests. Normally the replica is sealed once it applies the seal. If the replica
// appended the seal itself in the current term, it is sealed immediately.
func (s *switchState) sealed() bool {
	return s.r.state.Next != 0 || s.sealTerm != 0 && s.sealTerm == s.r.status.Term
}

// status returns the replication protocol's status. Once the seal (the log's final entry) has been
// applied, the other replicas may continue without this replica. From then on, status reports that
// this replica is not the leader and has no lease. If the replica was the leader, status reports it
// as campaigning, so that it queues requests instead of rejecting them.
func (s *switchState) status() replication.Status {
	st := s.r.machine.Status()
	if s.r.state.Next != 0 {
		st.LeaseAfter, st.IsLeader, st.Campaigning = 0, false, st.IsLeader || st.Campaigning
	}
	return st
}

// seal applies a seal, the final entry of the log. It rejects the entry if the range has changed
// since the entry was proposed.
func (a *applier) seal(e *base.Entry) (command.Result, error) {
	var s replication.Seal
	if err := s.Decode(e.Data); err != nil {
		return command.Result{}, err
	}
	if !s.Ends(&a.r.state.Descriptor) {
		a.r.switching.sealTerm = 0
		return command.Result{Rejection: sealRejected(a.r.id)}, nil
	}
	r := a.r
	r.state.Next = s.To
	// Decide whether the seal is already durable. A protocol switch discards the log, so its seal
	// is durable only after a flush of the state store. A range that is sealed for deletion
	// (NoProtocol) needs no flush. It keeps its log, so log replay applies the seal again after a
	// crash.
	r.switching.durable = s.To == base.NoProtocol
	if r.status.IsLeader {
		r.opts.Observe.LeadershipLost(observe.Leadership{Range: r.id, Term: r.status.Term, Leader: r.opts.Node})
	}
	r.status = r.switching.status()
	return command.Result{}, nil
}

// Flushed notifies the replica that a flush requested with ProtocolSwitcher.Flush has completed.
type Flushed struct{ notice }

func (Flushed) deliver(r *Replica, _ clock.Mono) { r.switching.durable = r.state.Next != 0 }

// prepareNext stops the old replication protocol and replaces it with a no-op idleMachine. The new
// protocol starts only after saveNext has durably recorded the switch.
func (s *switchState) prepareNext(epoch *logstore.ProtocolEpoch) {
	r, at := s.r, s.r.state.Applied
	r.machine.Stop()
	r.machine = idleMachine{replication.Status{
		Epoch:       r.state.Descriptor.ConfigEpoch,
		Term:        r.status.Term,
		Campaigning: epoch.Members[0].Replica == r.state.Replica,
		LastIndex:   at.Index,
		LastTerm:    at.Term,
		Commit:      at.Index,
		Applied:     at.Index,
	}}
	r.status = s.status()
	s.next = epoch
}

// saveNext writes the record of the new protocol epoch (the range's next protocol and members) to
// the log store. It does nothing if that write has already begun.
func (s *switchState) saveNext(t *scheduler.Iteration) {
	if s.save != 0 {
		return
	}
	r := s.r
	t.Batch.BeginProtocolEpoch(r.opts.Log, s.next, r.state.Applied, s.hardState())
	t.MustSync()
	t.NotifySaved(r)
	r.unsaved.begin(true)
	r.savesBegun++
	s.save = r.savesBegun
}

// hardState returns the hard state with which the new replication protocol starts. The initial term
// is the new epoch number minus one. Every term of the old protocol is below the new epoch number,
// so the term does not decrease.
func (s *switchState) hardState() replication.HardState {
	return replication.HardState{Term: s.next.Epoch - 1, Commit: s.r.state.Applied.Index}
}

// begin starts the new protocol. The first member of the new configuration campaigns for
// leadership.
func (s *switchState) begin(now clock.Mono) {
	r, epoch := s.r, s.next
	state := *r.state // copy on write: other goroutines read the published descriptor
	Begin(&state, epoch)
	m, err := r.opts.ProtocolSwitcher.Machine(&state, s.hardState())
	if err != nil {
		r.fatal(err)
		return
	}
	r.state, r.machine, r.trunc = &state, m, truncation{}
	*s = switchState{r: r}
	m.Notice(now, replication.Configure{Configuration: epoch.Configuration})
	if epoch.Members[0].Replica == state.Replica {
		m.Notice(now, replication.Campaign{})
	}
}

// Begin updates a replica's state with the replication protocol and the membership from the given
// protocol epoch. It does nothing if epoch is nil or is not newer than the state's configuration.
func Begin(st *command.State, epoch *logstore.ProtocolEpoch) {
	if epoch == nil || epoch.Epoch <= st.Descriptor.ConfigEpoch {
		return
	}
	st.Next, st.Descriptor.Protocol = 0, epoch.Protocol
	epoch.Install(&st.Descriptor)
}

// idleMachine is the no-op Machine of a replica whose old protocol has stopped and whose new one
// has not started yet.
type idleMachine struct{ status replication.Status }

func (idleMachine) Step(clock.Mono, replication.Message) error {
	return fault.New(fault.Unavailable, "the range is changing its replication protocol")
}
func (idleMachine) Notice(clock.Mono, replication.Notice) {}
func (idleMachine) Propose(base.EntryType, []byte) (base.LogMark, error) {
	return base.LogMark{}, fault.New(fault.NotLeader, "the range is changing its replication protocol")
}
func (idleMachine) Ready(clock.Mono) (replication.Ready, bool) { return replication.Ready{}, false }
func (idleMachine) Saved(clock.Mono)                           {}
func (idleMachine) Applied(base.LogMark)                       {}
func (idleMachine) Confirm(clock.Mono, clock.Mono, bool) bool  { return false }
func (idleMachine) Reads(clock.Mono, clock.Mono) replication.Reads {
	return replication.Reads{Way: replication.ReadLater}
}
func (m idleMachine) Status() replication.Status { return m.status }
func (idleMachine) Stop()                        {}
