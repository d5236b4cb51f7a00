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

// A range changes its protocol in three steps. The orderer ends the log with a seal, and every
// replica that applies it stops there. Once that is durable, the replica says so. Placement then
// writes a record of those that did, and each begins another life with it: an empty log, another
// machine, the same state. Requests that come meanwhile wait.

// ProtocolSwitcher makes what a replica needs to pass from one protocol to the next.
type ProtocolSwitcher interface {
	// Flush makes all that the replica has applied durable. A Flushed follows.
	Flush(r base.RangeID)
	// Machine returns the machine of a replica that begins a life, by the protocol of the state's
	// descriptor.
	Machine(st *command.State, hs replication.HardState) (Machine, error)
}

// switchState is a replica's passage from one life to the next.
type switchState struct {
	r        *Replica
	sealTerm uint64                  // the term in which this replica, as the orderer, ended the log; 0: it did not
	durable  bool                    // a crash does not undo that the end is applied
	next     *logstore.ProtocolEpoch // that is being saved; nil: none
	save     uint64                  // the number of that save; 0: it did not begin
}

// Seal asks a range's orderer to end the log, so that the range can go on by another protocol, or
// so that its owner can be deleted. The answer is nil once the seal is applied.
type Seal struct {
	Seal  replication.Seal
	Until clock.Mono  // ends the wait; 0 means never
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
	r.stopLeading(r.notLeader()) // those who ask again are held
}

func sealRejected(r base.RangeID) *fault.Error {
	return fault.New(fault.CompareFailed, "range %d has changed, or has the protocol already", r).OnRange(r)
}

// sealed says whether the log has ended, or will once its last entry is committed. Then the replica
// serves nothing.
func (s *switchState) sealed() bool {
	return s.r.state.Next != 0 || s.sealTerm != 0 && s.sealTerm == s.r.status.Term
}

// status returns that of the machine. At the end of the log, others may go on without this replica:
// it orders nothing any more, and holds requests for the next orderer.
func (s *switchState) status() replication.Status {
	st := s.r.machine.Status()
	if s.r.state.Next != 0 {
		st.LeaseAfter, st.IsLeader, st.Standing = 0, false, st.IsLeader || st.Standing
	}
	return st
}

// seal applies the end of the log, or refuses it because the range has changed.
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
	r.switching.durable = s.To == base.NoProtocol // else the log goes, from which a crash would bring back the end
	if r.status.IsLeader {
		r.opts.Observe.LeadershipLost(observe.Leadership{Range: r.id, Term: r.status.Term, Leader: r.opts.Node})
	}
	r.status = r.switching.status()
	return command.Result{}, nil
}

// Flushed says that all is durable that the replica had applied when it asked for that.
type Flushed struct{ notice }

func (Flushed) deliver(r *Replica, _ clock.Mono) { r.switching.durable = r.state.Next != 0 }

// prepareNext makes way for the life that a record describes. Its log must be saved before it begins.
func (s *switchState) prepareNext(epoch *logstore.ProtocolEpoch) {
	r, at := s.r, s.r.state.Applied
	r.machine.Stop()
	r.machine = idleMachine{replication.Status{
		Epoch:     r.state.Descriptor.ConfigEpoch,
		Term:      r.status.Term,
		Standing:  epoch.Members[0].Replica == r.state.Replica,
		LastIndex: at.Index,
		LastTerm:  at.Term,
		Commit:    at.Index,
		Applied:   at.Index,
	}}
	r.status = s.status()
	s.next = epoch
}

// saveNext saves the beginning of the next life, once.
func (s *switchState) saveNext(t *scheduler.Iteration) {
	if s.save != 0 {
		return
	}
	r := s.r
	t.Batch.Begin(r.opts.Log, s.next, r.state.Applied, s.hardState())
	t.MustSync()
	t.NotifySaved(r)
	r.unsaved.begin(true)
	r.savesBegun++
	s.save = r.savesBegun
}

// hardState returns that with which the next life begins. All earlier terms are below its epoch.
func (s *switchState) hardState() replication.HardState {
	return replication.HardState{Term: s.next.Epoch - 1, Commit: s.r.state.Applied.Index}
}

// begin starts the next life's machine. Its first member orders, if it can.
func (s *switchState) begin(now clock.Mono) {
	r, epoch := s.r, s.next
	state := *r.state // others read the published descriptor, which must not change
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
		m.Notice(now, replication.Stand{})
	}
}

// Begin makes a life that of a replica's state, if it is later than the state.
func Begin(st *command.State, epoch *logstore.ProtocolEpoch) {
	if epoch == nil || epoch.Epoch <= st.Descriptor.ConfigEpoch {
		return
	}
	st.Next, st.Descriptor.Protocol = 0, epoch.Protocol
	epoch.Install(&st.Descriptor)
}

// idleMachine is the machine of a replica between two lives. It does nothing.
type idleMachine struct{ status replication.Status }

func (idleMachine) Step(clock.Mono, replication.Message) error {
	return fault.New(fault.Unavailable, "the range is about to change its protocol")
}
func (idleMachine) Notice(clock.Mono, replication.Notice) {}
func (idleMachine) Propose(base.EntryType, []byte) (base.LogMark, error) {
	return base.LogMark{}, fault.New(fault.NotLeader, "the range is about to change its protocol")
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
