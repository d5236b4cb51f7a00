package store

import (
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/cluster/oracle"
	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// add creates a replica from a state that is already durable, and assigns the replica to a worker
// goroutine.
func (s *Store) add(st *command.State, hs replication.HardState, restarted bool) error {
	rep, err := s.newReplica(st, hs, restarted)
	if err != nil {
		return err
	}
	s.spans.add(rep)
	s.worker(rep.Range()).Do(func(w *scheduler.Worker) { w.Add(rep) })
	return nil
}

func (s *Store) newReplica(st *command.State, hs replication.HardState, restarted bool) (*replica.Replica, error) {
	d := &st.Descriptor
	m, err := s.switcher.machine(st, hs, restarted)
	if err != nil {
		return nil, err
	}
	o := replica.Options{
		State:            st,
		Node:             s.opts.Node,
		Machine:          m,
		Log:              s.opts.Log.Log(d.Range),
		Engine:           s.opts.Engine,
		Env:              newEnv(s, st),
		ProtocolSwitcher: &s.switcher,
		Lease:            s.lease.of(d.Range),
		Steady:           s.opts.Steady,
		Dispatch:         s.opts.Dispatch,
		Features:         &s.features,
		Progress:         &s.progress,
		RequestLog:       &s.requestLogs[workerIndex(d.Range, len(s.requestLogs))],
		Logger:           s.opts.Logger,
		Observe:          s.opts.Observe,
		KeepEntries:      cmp.Or(s.opts.KeepEntries, keepEntries(s.spans.count())),
		Backlog:          s.backlog,
		SpareDisk:        s.disk.spare.Load,
		MaxQueued:        s.opts.Limits.MaxQueued,
		Unsaved:          s.unsaved(d.Range),
		Watches:          s.opts.Watches,
		DiskSpeed:        &s.speed,
		TimeJumps:        s.opts.TimeJumps,
		LowDisk:          func() bool { return s.noRoom(d.Range) != nil },
	}
	if s.opts.Supervised {
		o.InContact, o.Silent = s.InContact, s.Silent
		o.LastOutage = s.lastOutage
	}
	if d.Range == base.SystemRange {
		o.Oracle = oracle.New(s.opts.Oracle)
	}
	return replica.New(o), nil
}

// unsaved returns the memory pool that limits a range's entries until they are written to the log
// store. For the system range, it returns nil, which means no limit.
func (s *Store) unsaved(r base.RangeID) *admission.Pool {
	if r == base.SystemRange {
		return nil
	}
	return s.opts.Unsaved
}

// keepEntries returns how many applied entries a newly opened replica keeps in its log for slow
// followers. The more replicas the node has, the fewer entries each one keeps. The target is about
// a million entries per node, because the log store needs memory for the position of every entry.
func keepEntries(replicas int) uint64 { return uint64(min(max((1<<20)/(replicas+1), 128), 4096)) }

// maxBacklogEntries limits the entries that all logs of a node keep for followers that are catching
// up. Their positions take 24 MiB in the log store's index.
const maxBacklogEntries = 2 << 20

// own returns this node's replica in a range descriptor. It fails if the node has lost its data
// since the replica was assigned to it. The lost replica might have cast votes and acknowledged
// entries that the node no longer remembers.
func (s *Store) own(d *base.RangeDescriptor) (base.ReplicaDescriptor, error) {
	r, ok := d.ReplicaOn(s.opts.Node)
	if !ok {
		return r, fault.New(fault.Invalid, "range %d has no replica on node %d", d.Range, s.opts.Node).OnRange(d.Range)
	}
	if r.Instance != s.opts.Instance {
		return r, fault.New(fault.Invalid,
			"cannot use replica %d of range %d: its data was lost when node %d lost its stores",
			r.Replica, d.Range, s.opts.Node).OnRange(d.Range)
	}
	return r, nil
}

// CreateReplica creates this node's replica of a new range, unless the replica already exists or
// has been removed. The argument asOf is the timestamp at which d was read from the catalogue. The
// replica is durable when CreateReplica returns (S3). If it is the first replica listed in d, it
// starts an election immediately. A damaged replica asks the members in d for a snapshot instead.
func (s *Store) CreateReplica(d base.RangeDescriptor, asOf base.Timestamp) error {
	own, err := s.own(&d)
	if err != nil {
		return err
	}
	if s.damaged.has(d.Range) {
		s.repairFrom(&d, own)
		return nil
	}
	v := s.Replica(d.Range)
	if v != nil && v.Next == d.Protocol || d.Protocol == base.ProtocolChain && (v != nil || !command.IsInitial(&d)) {
		return snapshotStore{s}.follow(&d, own)
	}
	if !command.IsInitial(&d) {
		return fault.New(fault.Invalid,
			"cannot create an empty replica of range %d: the range has changed since it was created, so a new "+
				"replica must start from a snapshot",
			d.Range).OnRange(d.Range)
	}
	// Check that this node supports the range's replication protocol before writing anything.
	// Otherwise the node would store a replica that it cannot run, and try to reopen it at every
	// restart.
	if _, err := s.opts.Machines.of(&d); err != nil {
		return err
	}
	if err := s.spans.claim(d.Range, d.Span); err != nil {
		return err
	}
	defer s.spans.release(d.Range)
	if s.Replica(d.Range) != nil || s.damaged.has(d.Range) {
		return nil
	}
	if err := s.mayBegin(d.Range, own.Replica); err != nil {
		return err
	}
	forgotten, err := s.opts.Log.Forgotten()
	if err != nil {
		return err
	}
	if asOf < forgotten {
		return fault.New(fault.Invalid,
			"the request to create a replica of range %d is stale: it is too old for this node to check whether the "+
				"replica was removed since",
			d.Range).OnRange(d.Range)
	}
	// The range is empty, so its sizes are known without a count, which would wake it.
	st := &command.State{
		Descriptor: d, Replica: own.Replica, Applied: command.FirstMark, LiveEpoch: d.SpanEpoch, OldEpoch: d.SpanEpoch,
	}
	hs := replication.HardState{Term: command.FirstMark.Term, Commit: command.FirstMark.Index}
	log := s.opts.Log.Log(d.Range)
	b := s.opts.Log.NewBatch()
	b.SetInitial(log, command.EncodeState(nil, st))
	b.Reset(log, command.FirstMark)
	b.SetHardState(log, hs)
	if err := s.commitLog(b); err != nil {
		return err
	}
	if err := s.add(st, hs, false); err != nil {
		return err
	}
	s.opts.Observe.ReplicaCreated(observe.Replica{
		Range: d.Range, Replica: own.Replica, Index: hs.Commit, Term: hs.Term,
	})
	if err := s.Post(d.Range, replica.Configure{
		Protocol: d.Protocol, Configuration: replication.ConfigurationOf(&d),
	}); err != nil {
		return err
	}
	if d.Replicas[0].Node == s.opts.Node {
		return s.Post(d.Range, replica.Campaign{})
	}
	return nil
}

// follow passes a new chain configuration from the placement service to this node's replica. If the
// replica does not exist yet, follow requests a snapshot from the chain's tail instead. The node
// creates the replica from that snapshot. A later call to follow then delivers the configuration.
func (s snapshotStore) follow(d *base.RangeDescriptor, own base.ReplicaDescriptor) error {
	if v := s.Replica(d.Range); v != nil && v.Replica == own.Replica {
		return s.Post(d.Range, replica.Configure{Protocol: d.Protocol, Configuration: replication.ConfigurationOf(d)})
	}
	if own.Role != base.RoleSyncing {
		return fault.New(fault.Invalid,
			"cannot create an empty replica of range %d: the chain has changed since it was created, so a new "+
				"replica must start from a snapshot",
			d.Range).OnRange(d.Range)
	}
	if err := s.mayBegin(d.Range, own.Replica); err != nil {
		return err
	}
	for _, r := range slices.Backward(d.Replicas) {
		if r.Role == base.RoleServing {
			s.requestSnapshot(r.Node, d.Range, own.Replica)
			break
		}
	}
	return nil
}

// commitLog commits a batch of the log store durably. A failure stops the node, because a later
// fsync could succeed although earlier writes are lost (S6).
func (s *Store) commitLog(b *logstore.Batch) error {
	err := b.Commit(true)
	if err != nil && fault.KindOf(err) != fault.Stopped {
		s.opts.Fatal(err)
	}
	return err
}
