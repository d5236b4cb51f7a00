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
	// Flush asynchronously makes the replica's applied state durable. When it has finished, it
	// notifies the replica with a Flushed message.
	Flush(r base.RangeID)
	// Machine creates the replication state machine that a replica uses after a protocol switch.
	// st.Descriptor names the protocol.
	Machine(st *command.State, hs replication.HardState) (Machine, error)
}

// switchState tracks a replica's progress while its range switches from one replication protocol to
// another.
type switchState struct {
	r *Replica
	// term in which this replica appended the log's final entry (the seal); 0 if it has not
	sealTerm uint64
	// the log's final entry (the seal) has been applied, and its effect survives a crash
	durable bool
	next    *logstore.ProtocolEpoch // the next protocol and members; set while they are being written to the log store
	// `save` is the sequence number of the log store write that persists the field `next`. It is 0
	// until that write has begun.
	save uint64
}

// Seal asks a range's leader to append a seal, which is the final entry of the log. A range is
// sealed before it switches to another replication protocol, and before its keyspace or topic is
// deleted. The callback Done is called with nil once the seal has been applied.
type Seal struct {
	Seal  replication.Seal
	Until clock.Mono  // deadline; 0 means none
	Done  func(error) // called once, on the replica's worker goroutine; must not block
}

// Reject implements Item.
func (s *Seal) Reject(cause error) { s.Done(cause) }

// Deadline implements Item.
func (s *Seal) Deadline() clock.Mono { return s.Until }

func (s *Seal) deliver(r *Replica, now clock.Mono) {
	if r.leaderFor(s) == nil {
		return
	}
	if !seals(&s.Seal, r.state) {
		s.Reject(sealRejected(r.id))
		return
	}
	if !r.leader.yield(now) && s.Seal.To != base.NoProtocol {
		s.Reject(r.busy())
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
	r.stopLeading(r.notLeader()) // retries of the rejected requests wait for the switch to finish
}

// seals reports whether a seal ends the log of a range. It does not end that of a frozen range,
// because the outcome of the merge must come through the same log.
func seals(s *replication.Seal, st *command.State) bool {
	return s.Ends(&st.Descriptor) && !st.Frozen()
}

func sealRejected(r base.RangeID) *fault.Error {
	return fault.New(fault.CompareFailed,
		"cannot change the replication protocol: range %d has changed since the request was made, or already uses "+
			"the requested protocol", r).OnRange(r)
}

// sealed reports whether the log has ended with its final entry, the seal. A sealed replica serves
// no requests. A replica normally counts as sealed once it has applied the seal. A leader that
// appended the seal in the current term counts as sealed immediately.
func (s *switchState) sealed() bool {
	return s.r.state.Next != 0 || s.sealTerm != 0 && s.sealTerm == s.r.status.Term
}

// status returns the replication protocol's status, with one adjustment. Once the log's final entry
// (the seal) has been applied, the other replicas may continue without this one. From then on,
// status reports that this replica is not the leader and has no lease. A former leader is reported
// as campaigning, so that it queues requests instead of rejecting them.
func (s *switchState) status() replication.Status {
	st := s.r.machine.Status()
	if s.r.state.Next != 0 {
		st.LeaseAfter, st.IsLeader, st.Campaigning = 0, false, st.IsLeader || st.Campaigning
	}
	return st
}

// seal applies a seal, which is the entry that ends a range's log. It rejects the seal if the range
// has changed since the seal was proposed.
func (a *applier) seal(e *base.Entry) (command.Result, error) {
	var s replication.Seal
	if err := s.Decode(e.Data); err != nil {
		return command.Result{}, err
	}
	if !seals(&s, a.r.state) {
		a.r.switching.sealTerm = 0
		return command.Result{Rejection: sealRejected(a.r.id)}, nil
	}
	r := a.r
	r.state.Next = s.To
	// Decide whether the seal, the log's final entry, already counts as durable. There are two
	// cases:
	//   - The range is switching protocols. The switch discards the log, so the seal is durable
	//     only after the state store has been flushed.
	//   - The range is being deleted (NoProtocol). It keeps its log and would replay the seal after
	//     a crash, so no flush is needed.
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

// saveNext writes the range's next protocol and member list, s.next, to the log store. It does
// nothing if that write has already begun.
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

// hardState returns the hard state with which the new replication protocol starts. Its term is the
// new epoch number minus one. That is at least the term of every applied entry. It can be below the
// term of an election that the old protocol has held after the seal.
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

// Begin updates a replica's state to start a new protocol epoch. It copies the epoch's replication
// protocol and members into st. It does nothing if `epoch` is nil, or if st's configuration is at
// least as new.
func Begin(st *command.State, epoch *logstore.ProtocolEpoch) {
	if epoch == nil || epoch.Epoch <= st.Descriptor.ConfigEpoch {
		return
	}
	st.Next, st.Descriptor.Protocol = 0, epoch.Protocol
	epoch.Install(&st.Descriptor)
}

// idleMachine is a Machine that does nothing. A replica uses it during a protocol switch, after the
// old protocol has stopped and before the new one starts.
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
func (idleMachine) Acknowledged(base.ReplicaID) uint64 { return 0 }
func (m idleMachine) Status() replication.Status       { return m.status }
func (idleMachine) Stop()                              {}
