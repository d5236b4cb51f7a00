// Package replica is one replica of one range: it joins the machine that keeps the
// range's logs equal to the state machine that applies them, orders commands and reads
// while it is the orderer, fires events, hands them out, and runs the oracle on the
// system range. A replica is owned by one worker and does nothing but in its turns.
package replica

import (
	"cmp"
	"log/slog"
	"math"
	"slices"
	"sync/atomic"

	"github.com/almanacdb/almanac/internal/cluster/dispatch"
	"github.com/almanacdb/almanac/internal/cluster/oracle"
	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// Machine keeps the logs of a range's replicas equal, by one protocol; nothing else in this
// package knows which. It is pure, and only the worker that owns the replica calls it.
type Machine interface {
	// Step takes a message of another replica. After an error nothing has changed: the
	// message is of another configuration epoch, or no sound replica sent it.
	Step(now clock.Mono, m replication.Message) error
	// Notice takes news from the host.
	Notice(now clock.Mono, n replication.Notice)
	// Propose appends an entry at the orderer and returns where it stands. After an error
	// (NotLeader, Busy) nothing was appended. The caller must not change data any more.
	Propose(t base.EntryType, data []byte) (base.LogMark, error)
	// Ready returns the work that has come up since the last call; false if there is none. The
	// host may call it again before earlier saves end.
	Ready(now clock.Mono) (replication.Ready, bool)
	// Saved says that the oldest save under way is durable.
	Saved(now clock.Mono)
	// Applied says that the state machine holds everything up to mark. It may come after later
	// calls of Ready, and in parts.
	Applied(mark base.LogMark)
	// Confirm says whether this replica surely ordered at some instant at or after since: by
	// its lease, or by a round of messages that began then or later and that the group
	// answered. byRound leaves the lease out. If neither holds a round is under way: ask again
	// after the next Step.
	Confirm(now, since clock.Mono, byRound bool) bool
	// Reads says how this replica serves a read of the newest versions that came at since.
	Reads(now, since clock.Mono) replication.Reads
	Status() replication.Status
	// Stop returns the memory that the machine took from shares of the node. It is the last call.
	Stop()
}

// Env gives a replica the services of its node. Calls return at once; answers come back as
// mailbox items.
type Env interface {
	// Timestamps asks the oracle for n timestamps; a TimestampGrant with the token follows.
	Timestamps(r base.RangeID, n int, token uint64)
	// OracleAnchor returns the last oracle time seen here and when it was received.
	OracleAnchor() (ms int64, at clock.Mono, ok bool)
	// Samples asks the nodes for their wall clocks; ClockSamples follow.
	Samples(r base.RangeID, nodes []base.NodeID)
	// SendSession sends deliveries to a gateway.
	SendSession(r base.RangeID, out dispatch.Batch)
	// SendSnapshot streams a snapshot of the range as of now, then the message; a
	// SnapshotSent follows. False says that there is no room for another one now, and none
	// follows. Called within the worker's turn, before it applies anything.
	SendSnapshot(out replication.Outgoing) bool
	// DurableApplied returns the applied index that a crash would leave.
	DurableApplied(r base.RangeID) (uint64, error)
	// ClaimSplit reserves the range that a split of this one makes, on this node and until
	// EndSplit. ok is false while something else changes that range or its keys here: ask again in
	// a later turn. removed says that this node's replica of it was removed before it began.
	ClaimSplit(r base.RangeID, s *command.Split) (removed, ok bool)
	// EndSplit lets the new range's replica begin with a state that is in the engine; nil: there is
	// none. It stands for election at once if lead is set.
	EndSplit(right base.RangeID, first *command.State, lead bool)
	// Recover has a transaction ended that has held a lock here for long.
	Recover(*base.Holder)
	// Decide has the guards evaluated of events that are due here.
	Decide(base.RangeID)
	// Changed says that Visible returns something else from now on, and whether this replica began
	// or ceased to serve.
	Changed(r base.RangeID, serving bool)
	// Fatal stops the node: its state can't be trusted to go on.
	Fatal(err error)
}

// Installer is a received snapshot, staged and checked.
type Installer interface {
	// Install makes the snapshot and the state record visible and durable, atomically.
	Install(stateRecord []byte) error
	// Abort drops the staged files.
	Abort()
}

// Options configure a replica.
type Options struct {
	State            *command.State
	Node             base.NodeID // the node this replica is on
	Machine          Machine
	Log              *logstore.Log
	Engine           engine.Engine
	Env              Env
	ProtocolSwitcher ProtocolSwitcher
	Lease            func() (sent, until clock.Mono) // see replication.Start
	Steady           clock.Steady
	Oracle           *oracle.Oracle // on the system range, else nil
	Dispatch         dispatch.Options
	Features         *Features        // of the node
	RequestLog       *mvcc.RequestLog // of the replica's worker; nil: earlier tries are always looked for
	Logger           *slog.Logger
	Observe          *observe.Listener
	// KeepEntries is how many applied entries stay in the log for slow followers.
	KeepEntries uint64
	// Unsaved is the share of the node's memory for entries that no log has saved yet. Nil: no
	// limit.
	Unsaved *admission.Pool
	// MaxQueued bounds requests that wait for a timestamp or for the first entry of
	// the term.
	MaxQueued int
}

// Replica implements scheduler.Resident.
type Replica struct {
	opts       Options
	id         base.RangeID
	state      *command.State
	partitions []base.PartitionID // of a topic's range
	machine    Machine
	env        Env

	status replication.Status
	leader *leaderState // while this replica orders and has applied its first entry of the term
	held   []Item       // requests for an orderer that can't serve yet, or is handing over

	applier  applier
	txnTable twophase.TxnTable // of the transactions that have locks here
	appended appendedWrites    // whose fate is not known yet
	newest   []*ReadIndex      // reads of the newest versions that can't be served yet
	waits    []*Wait           // until entries are applied
	token    uint64            // of the latest request for timestamps
	// How many saves this replica began and saw end; the others are under way.
	savesBegun, savesEnded uint64
	unsaved                unsaved

	switching switchState
	snap      snapshots
	trunc     truncation
	ticks     uint64
	visible   atomic.Pointer[Visible]
	clean     Clean
	size      atomic.Pointer[size]
	// broken says that its storage failed. The state in memory is ahead of the store then, so the
	// replica answers nothing from it any more.
	broken bool
}

var _ scheduler.Replica = (*Replica)(nil)

// New returns a replica. It does nothing until a worker owns it.
func New(o Options) *Replica {
	o.KeepEntries = cmp.Or(o.KeepEntries, 4096)
	o.MaxQueued = cmp.Or(o.MaxQueued, 16384)
	r := &Replica{opts: o, id: o.State.Descriptor.Range, state: o.State, machine: o.Machine, env: o.Env}
	r.opts.Machine = nil // another life has another one
	r.partitions = partitionsOf(&o.State.Descriptor)
	r.applier.r, r.unsaved.share, r.clean.lease, r.clean.steady = r, o.Unsaved, o.Lease, o.Steady
	r.applier.requestLog = o.RequestLog.Above(r.state.LastTimestamp)
	r.status = r.machine.Status()
	r.switching = switchState{r: r, durable: r.state.Next != 0}
	r.rebuildTxnTable()
	r.publish()
	return r
}

// Range implements scheduler.Resident.
func (r *Replica) Range() base.RangeID { return r.id }

func (r *Replica) leaderNode() base.NodeID {
	if r.status.IsLeader {
		return r.opts.Node
	}
	return r.state.Descriptor.NodeOf(r.status.Leader)
}

// notLeader names the node that orders, or that was asked to.
func (r *Replica) notLeader() *fault.Error {
	node := r.leaderNode()
	if node == 0 {
		node = r.state.Descriptor.NodeOf(r.status.Successor)
	}
	return fault.NotLeaderOf(r.id, node)
}

// fatal ends the node, and this replica's part in it at once (S6).
func (r *Replica) fatal(err error) {
	r.broken = true
	r.env.Fatal(err)
}

// Deliver implements scheduler.Resident. It takes Items only.
func (r *Replica) Deliver(now clock.Mono, item scheduler.Item) bool {
	if r.broken {
		item.Reject(fault.New(fault.Stopped, "the storage of range %d failed on this node", r.id).OnRange(r.id).
			WithRemedy("see the log of the node"))
		return false
	}
	item.(Item).deliver(r, now)
	_, message := item.(*Message) // most are heartbeats and their answers
	return !message || r.hasWork()
}

// hasWork says whether the replica may have something to do after a tick or a message. Idle ranges
// mostly have not.
func (r *Replica) hasWork() bool {
	return r.machine.Status().Pending || r.trunc.due || r.leader != nil && r.leader.hasWork() ||
		len(r.held)+len(r.newest)+len(r.waits)+len(r.applier.queue) > 0
}

// Tick implements scheduler.Resident.
func (r *Replica) Tick(now clock.Mono) bool {
	if r.broken {
		r.expire(now)
		return false
	}
	r.ticks++
	r.machine.Notice(now, replication.Tick{})
	if r.status.Active { // an idle replica hears in no other way that it may serve reads at once
		r.status.LeaseAfter = r.switching.status().LeaseAfter
		r.clean.accept(&r.status, r.state.Applied.Index, nil)
	}
	r.expire(now)
	if r.leader != nil {
		r.leader.tick(now)
	}
	r.trunc.due = r.ticks%8 == 0 && r.trunc.worthwhile(r)
	return r.hasWork()
}

// Quiescent implements scheduler.Resident.
func (r *Replica) Quiescent() bool {
	return !r.broken && r.machine.Status().Quiescent && len(r.appended.list) == 0 && !r.trunc.worthwhile(r) &&
		(r.leader == nil || len(r.leader.fetches.inFlight) == 0 && r.txnTable.Empty() && r.leader.reservations.Empty())
}

// expire refuses the requests whose callers stopped waiting.
func (r *Replica) expire(now clock.Mono) {
	r.held = expire(r.held, now, r.notReady)
	r.appended.expire(now, r.id)
	r.newest = expire(r.newest, now, func(*ReadIndex) *fault.Error { return r.noQuorum() })
	r.waits = expire(r.waits, now, func(*Wait) *fault.Error { return r.noQuorum() })
	if r.leader != nil {
		r.leader.expire(now)
	}
}

// Wake implements scheduler.Resident.
func (r *Replica) Wake(now clock.Mono) clock.Mono {
	if r.broken {
		return 0
	}
	l := r.leader
	if l == nil {
		return r.status.ReadyAt
	}
	at := earliest(r.status.ReadyAt, l.holdEnds(), l.lazy.deadline, l.firing.wake(), l.nextDispatchAt(now), l.sweeps.wake(now),
		l.fetches.retryAt)
	if l.oracle != nil {
		at = earliest(at, l.oracle.oracle.NextWake(now))
	}
	return at
}

func earliest(times ...clock.Mono) clock.Mono {
	var first clock.Mono
	for _, t := range times {
		if t != 0 && (first == 0 || t < first) {
			first = t
		}
	}
	return first
}

// Notify implements scheduler.Resident.
func (r *Replica) Notify(now clock.Mono) {
	l := r.leader
	if l == nil {
		return
	}
	if l.oracle != nil {
		l.oracle.step(now)
	}
	if ends := l.holdEnds(); ends != 0 && ends <= now {
		l.endHold(now)
	}
	if l.lazy.deadline != 0 && l.lazy.deadline <= now {
		l.appendLazy()
	}
	l.firing.checkTimer(now)
}

// Collect implements scheduler.Resident.
func (r *Replica) Collect(now clock.Mono, t *scheduler.Iteration) {
	if r.broken {
		return
	}
	r.noteRole(now)
	if r.switching.next != nil {
		r.switching.saveNext(t)
		return
	}
	if r.leader != nil {
		r.leader.fetchTimestamps(now)
	}
	if r.trunc.due {
		r.trunc.due = false
		r.trunc.truncate(r, t)
	}
	rd, ok := r.machine.Ready(now)
	if !plant.On(plant.SuffixFromSaved) {
		r.clean.accept(&r.status, r.state.Applied.Index, rd.Entries)
	}
	r.unsaved.begin(rd.Save)
	if !ok {
		return
	}
	if rd.Snapshot != nil {
		r.install(t, rd.Snapshot)
		if r.broken {
			return
		}
	}
	r.applier.add(rd.Committed)
	if n := len(rd.Committed); n > 0 && plant.On(plant.SuffixPrunedEarly) {
		r.clean.prune(rd.Committed[n-1].Index)
	}
	r.snap.drop() // a snapshot that arrived and that the machine did not want
	if len(rd.Entries) > 0 {
		t.Batch.Append(r.opts.Log, rd.Entries)
		bytes := r.trunc.grew(rd.Entries)
		if r.status.Role == base.RoleSyncing {
			r.opts.Observe.Repaired(observe.Repair{By: observe.ByLog, Bytes: bytes})
		}
	}
	if rd.HardState.Term != 0 && (rd.MustSync || len(rd.Entries) > 0) {
		t.Batch.SetHardState(r.opts.Log, rd.HardState)
	}
	if rd.MustSync {
		t.MustSync()
	}
	if rd.Save {
		t.NotifySaved(r)
		r.savesBegun++
	}
	r.send(now, t, &rd)
}

func (r *Replica) send(now clock.Mono, t *scheduler.Iteration, rd *replication.Ready) {
	for i := range rd.Early {
		out := &rd.Early[i]
		if out.Message.Snapshot != nil {
			r.sendSnapshot(now, out)
			continue
		}
		t.SendEarly(out.Node, &out.Message)
	}
	for i := range rd.Late {
		t.SendLate(rd.Late[i].Node, &rd.Late[i].Message)
	}
}

// Saved implements scheduler.Resident.
func (r *Replica) Saved(now clock.Mono) {
	r.savesEnded++
	r.unsaved.end()
	switch {
	case r.broken:
	case r.switching.save != 0 && r.savesEnded == r.switching.save:
		r.switching.begin(now)
	default:
		r.machine.Saved(now)
	}
	if plant.On(plant.SuffixFromSaved) {
		st, applied := r.machine.Status(), r.state.Applied.Index
		entries, _ := r.opts.Log.Entries(applied+1, st.Saved+1, 1<<20)
		r.clean.accept(&st, applied, entries)
	}
}

// Finish implements scheduler.Resident.
func (r *Replica) Finish(now clock.Mono) bool {
	if r.broken {
		return false
	}
	r.applier.run(now)
	if r.broken {
		return false
	}
	r.noteRole(now)
	more := r.leader != nil && r.leader.work(now)
	r.readNewest(now)
	r.waits = slices.DeleteFunc(r.waits, r.completeWait)
	r.publish()
	return more || r.machine.Status().Pending
}

// noteRole follows changes of term and orderership.
func (r *Replica) noteRole(now clock.Mono) {
	was := r.status
	r.status = r.switching.status()
	began := r.status.IsLeader && (!was.IsLeader || was.Term != r.status.Term)
	if was.IsLeader && (began || !r.status.IsLeader) {
		r.stopLeading(r.notLeader())
		r.opts.Observe.LeadershipLost(observe.Leadership{Range: r.id, Term: r.status.Term, Leader: r.leaderNode()})
	}
	if began {
		r.opts.Observe.LeadershipWon(observe.Leadership{Range: r.id, Term: r.status.Term, Leader: r.opts.Node})
	}
	switch {
	case !r.status.IsLeader && !r.status.Standing && len(r.held) > 0: // another replica was elected, or none
		rejectAll(r.held, r.notLeader())
		r.held = nil
	case !r.status.IsLeader:
	case r.leader == nil && !r.switching.sealed() && r.status.TermStart > 0 && r.state.Applied.Index >= r.status.TermStart:
		r.startLeading(now)
	case r.leader != nil && was.Successor != 0 && r.status.Successor == 0:
		r.deliverHeld(now) // no replica took over
	}
}

// Stop implements scheduler.Resident.
func (r *Replica) Stop() {
	cause := fault.New(fault.Stopped, "range %d was stopped on this node", r.id).OnRange(r.id)
	r.stopLeading(cause)
	r.appended.failAmbiguous(math.MaxUint64, r.id)
	rejectAll(r.newest, cause)
	rejectAll(r.waits, cause)
	r.newest, r.waits = nil, nil
	r.snap.drop()
	r.unsaved.drop()
	r.machine.Stop()
}
