// Package store is a node's set of replicas. It opens them after a start, creates and removes
// them, hands them requests and reads their state. It connects them with the other parts of the
// node that they need: timestamps, calls to other nodes, snapshots, hand-out sessions. It refuses
// to know how requests find their range and which protocols clients speak.
package store

import (
	"cmp"
	"log/slog"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/almanacdb/almanac/internal/cluster/backups"
	"github.com/almanacdb/almanac/internal/cluster/dispatch"
	"github.com/almanacdb/almanac/internal/cluster/oracle"
	"github.com/almanacdb/almanac/internal/cluster/oracleclient"
	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/cluster/sessions"
	"github.com/almanacdb/almanac/internal/cluster/snapshots"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/disk/statestore"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Options configure a Store. Tick and ElectionTicks must be the same on every node of a
// cluster.
type Options struct {
	Node          base.NodeID
	Instance      base.InstanceID // of the node; the store takes no replica of another one
	Clock         clock.Clock
	Steady        clock.Steady  // judges Clock at each use of a lease
	Tick          time.Duration // default 100 ms
	ElectionTicks int           // default 10
	Workers       int           // besides the system range's own; default 2
	Log           *logstore.Store
	Engine        engine.Engine // of the state store
	Transport     transport.Transport
	Peers         *rpc.Peers
	Oracle        oracle.Options
	Dispatch      dispatch.Options
	Machines      Machines
	KeepEntries   uint64 // see replica.Options; 0 means 4096, and less with over 256 replicas
	// Proposals is the share of memory that commands hold from their arrival until their
	// answer; Reads bounds the memory of reads for other nodes. Nil: unbounded.
	Proposals *admission.Pool
	// Unsaved is the share of memory for log entries that are not saved yet, see replica.Options.
	// The system range needs no room in it.
	Unsaved *admission.Pool
	Reads   *admission.MemoryLimiter
	// Snapshots is the share that snapshots on their way to other nodes take from.
	Snapshots *admission.Pool
	Limits    Limits
	Collect   Collect
	Logger    *slog.Logger
	Observe   *observe.Listener // from observe.Join; nil: nobody listens
	// Recover ends a transaction whose coordinator is silent. It must not block. Nil: nobody does.
	Recover func(*base.Holder)
	// Decide evaluates the guards of a range's events that are due. It must not block. Nil: nobody
	// does.
	Decide func(base.RangeID)
	// SystemNodes returns where the system range's replicas were last known to be.
	SystemNodes func() []base.NodeID
	// After runs work that may block, after a time and off the caller's goroutine. The default
	// starts a goroutine. A simulator runs what has no time to wait in place.
	After func(time.Duration, func())
	// Spare returns how many processors were idle lately. Backups slow down if there is less than
	// one. Nil: there always is one.
	Spare func() float64
	// Fatal is called when the node can't go on: it must stop (S6).
	Fatal func(error)
	// LogDamaged is called instead when a replica found its log damaged or its end lost,
	// which other replicas can make good. Nil means Fatal.
	LogDamaged func(error)
}

// Machines makes the machine of a replica, by the protocol of its range.
type Machines map[base.Protocol]func(replication.Start) (replica.Machine, error)

// of returns the function that makes machines for a range, or an error if this version does not
// know the range's protocol.
func (m Machines) of(d *base.RangeDescriptor) (func(replication.Start) (replica.Machine, error), error) {
	if newMachine := m[d.Protocol]; newMachine != nil {
		return newMachine, nil
	}
	return nil, fault.New(fault.Unimplemented, "range %d replicates by %s, which this version does not know",
		d.Range, d.Protocol).
		OnRange(d.Range).WithRemedy("run a version that does")
}

// Limits bound the memory that a node uses, independent of its data and its load. A field that is 0
// means the default of the package that it belongs to.
type Limits struct {
	Mailbox           int // items that wait for a worker; see scheduler.Options
	MaxQueued         int // requests that wait in a range; see replica.Options
	VersionCacheBytes int // newest versions of keys kept in memory; see engine.WithHeads
	Scans             int // reads of many keys or events that run at a time; 0: any number. See BeginScan
}

// ElectionTimeout is the least time without a leader's word before an election.
func (o *Options) ElectionTimeout() time.Duration {
	return time.Duration(o.ElectionTicks) * o.Tick
}

func (o *Options) setDefaults() {
	o.Tick = cmp.Or(o.Tick, 100*time.Millisecond)
	o.ElectionTicks = cmp.Or(o.ElectionTicks, 10)
	o.Workers = cmp.Or(o.Workers, 2)
	o.Oracle.Election = cmp.Or(o.Oracle.Election, o.ElectionTimeout())
	if o.Observe == nil {
		o.Observe = observe.Join()
	}
	if o.After == nil {
		o.After = after
	}
	if o.Spare == nil {
		o.Spare = func() float64 { return 1 }
	}
	o.Collect.setDefaults()
	if plant.On(plant.PauseIgnored) {
		o.Steady = nil
	}
	if o.Recover == nil {
		o.Recover = func(*base.Holder) {}
	}
	if o.Decide == nil {
		o.Decide = func(base.RangeID) {}
	}
	if o.SystemNodes == nil {
		o.SystemNodes = func() []base.NodeID { return nil }
	}
}

func after(d time.Duration, f func()) {
	if d <= 0 {
		go f()
		return
	}
	time.AfterFunc(d, f)
}

// Store is a node's set of replicas. Safe for concurrent use.
type Store struct {
	opts        Options
	state       *statestore.Store
	workers     []*scheduler.Worker
	requestLogs []mvcc.RequestLog // of the workers' ranges
	commits     *scheduler.Committer
	oracle      *oracleclient.Fetcher
	sessions    *sessions.Sessions
	snapshots   *snapshots.Snapshots
	backups     *backups.Backups
	disk        *Disk

	begun    clock.Mono // about when the process started
	started  atomic.Bool
	features replica.Features
	lease    lease
	reads    reads
	scans    *semaphore.Weighted

	spans        spanTable
	pending      pendingMessages
	lastReported atomic.Pointer[logstore.Tombstone] // the last one that Removed returned
	liveCounter  liveCounter
	gc           collector
	switcher     protocolSwitcher
}

// Open brings back every replica that the node holds. Nothing runs before Start.
func Open(o Options) (*Store, error) {
	o.setDefaults()
	if err := o.Oracle.Validate(); err != nil {
		return nil, err
	}
	o.Engine = engine.WithVersionCache(o.Engine, o.Limits.VersionCacheBytes)
	s := &Store{
		opts:  o,
		state: statestore.New(o.Engine),
		spans: spanTable{
			ranges:  make(map[base.RangeID]*replica.Replica),
			claims:  make(map[base.RangeID]claim),
			replays: make(map[base.RangeID]uint64),
			changes: newChangeSet(),
		},
		disk:    &Disk{node: o.Node, observe: o.Observe},
		begun:   o.Clock.Mono(),
		pending: pendingMessages{ranges: make(map[base.RangeID]pendingMessage)},
		lease:   lease{steady: o.Steady},
		scans:   semaphore.NewWeighted(int64(cmp.Or(o.Limits.Scans, math.MaxInt))),
	}
	s.switcher.Store = s
	s.gc = collector{s: s, last: make(map[base.RangeID]passRecord)}
	s.oracle = oracleclient.New(oracleclient.Options{
		Node: o.Node, Clock: o.Clock, Peers: o.Peers, SystemNodes: o.SystemNodes,
		Leader: func() base.NodeID {
			if v := s.Replica(base.SystemRange); v != nil {
				return v.Leader
			}
			return 0
		},
	})
	s.sessions = sessions.New(o.Node, o.Peers, o.Transport)
	s.snapshots = snapshots.New(snapshots.Options{
		Node: o.Node, Clock: o.Clock, States: s.state, Peers: o.Peers, Transport: o.Transport, Memory: o.Snapshots,
		After: o.After, Logger: o.Logger, Observe: o.Observe,
	}, snapshotStore{s})
	s.backups = backups.New(backups.Options{
		Node: o.Node, Clock: o.Clock, Engine: o.Engine, Peers: o.Peers, After: o.After, Spare: o.Spare,
	}, s)
	s.disk.dropBackups = s.backups.DropAll
	s.commits = scheduler.NewCommitter(o.Transport, o.Fatal)
	s.requestLogs = make([]mvcc.RequestLog, 1+o.Workers)
	for range s.requestLogs {
		s.workers = append(s.workers, scheduler.NewWorker(scheduler.Options{
			Clock: o.Clock, Tick: o.Tick, Log: o.Log, Committer: s.commits, Transport: o.Transport,
			Mailbox: o.Limits.Mailbox, Fatal: s.panicked,
		}))
	}
	handlers{s, o.Peers}.register()
	return s, s.recover()
}

// Start runs the workers and the committer on goroutines of their own. A simulator calls Workers
// and Committer instead.
func (s *Store) Start() {
	s.started.Store(true)
	go s.commits.Run()
	for _, w := range s.workers {
		go w.Run()
	}
}

// Workers returns the workers, for a simulator that runs their turns.
func (s *Store) Workers() []*scheduler.Worker { return s.workers }

// Committer returns the committer, for a simulator that runs its commits.
func (s *Store) Committer() *scheduler.Committer { return s.commits }

// Cluster is what every node must know of its cluster as a whole.
type Cluster struct {
	Level        uint32 // the feature level that all nodes support (K10)
	SnapshotRate uint64 // bytes of snapshots that a node may send, and receive, in a second; 0: no limit
	Lease        *Lease // granted to this node; nil: no new one
}

// Learn takes what placement tells of the cluster.
func (s *Store) Learn(c Cluster) {
	s.features.Raise(c.Level)
	s.snapshots.Limit(c.SnapshotRate)
	s.snapshots.Tidy() // placement's answers come every second
	s.backups.Tidy()
	s.gc.beginRound()
	if c.Lease != nil {
		s.lease.last.Store(c.Lease)
	}
}

// Level returns the feature level that all nodes of the cluster support, as far as this node knows.
func (s *Store) Level() uint32 { return s.features.Level() }

// Disk returns the watch over the space on the node's disk.
func (s *Store) Disk() *Disk { return s.disk }

// Sessions returns the hand-out sessions of this node's gateways.
func (s *Store) Sessions() *sessions.Sessions { return s.sessions }

// Close stops the workers after the turns under way, and makes their applied entries durable.
func (s *Store) Close() error {
	if !s.spans.close() {
		return nil
	}
	s.liveCounter.close()
	s.gc.close()
	s.switcher.close()
	if s.started.Load() {
		for _, w := range s.workers {
			w.Close()
		}
		s.commits.Close()
	}
	s.backups.Close()
	return s.opts.Engine.Flush()
}

// Node returns the node's id.
func (s *Store) Node() base.NodeID { return s.opts.Node }

// Clock returns the node's clock.
func (s *Store) Clock() clock.Clock { return s.opts.Clock }

// Timestamps returns the fetcher of timestamps that all parts of the node share.
func (s *Store) Timestamps() *oracleclient.Fetcher { return s.oracle }

// workerIndex returns the number of the worker that owns a range, of so many. The system range has the
// first to itself: the oracle answers every write and read of the cluster, and must not wait for
// another range's sync.
func workerIndex(r base.RangeID, workers int) int {
	if r == base.SystemRange {
		return 0
	}
	return 1 + int(uint64(r)%uint64(workers-1))
}

func (s *Store) worker(r base.RangeID) *scheduler.Worker {
	return s.workers[workerIndex(r, len(s.workers))]
}

// Post hands an item to a range's replica.
func (s *Store) Post(r base.RangeID, item replica.Item) error {
	if !s.spans.acceptsItems(r) {
		return scheduler.NotHosted(r)
	}
	if !s.worker(r).Post(r, item) {
		return fault.New(fault.Busy, "range %d has too many messages waiting", r).OnRange(r).
			WithRemedy("slow down and try again")
	}
	return nil
}

// Submit hands an item to a range's replica, which answers it. If the replica cannot take it, the
// item is refused at once.
func (s *Store) Submit(r base.RangeID, item replica.Item) {
	if err := s.Post(r, item); err != nil {
		item.Reject(err)
	}
}

// Respond hands a range's replica the answer that it waits for, even if its worker's mailbox is
// full. If the replica is not here any more, the item is dropped.
func (s *Store) Respond(r base.RangeID, item replica.Item) { s.worker(r).Respond(r, item) }

// Replica describes a range's replica on this node; nil if there is none.
func (s *Store) Replica(r base.RangeID) *replica.Visible {
	if rep := s.spans.get(r); rep != nil {
		return rep.Visible()
	}
	return nil
}

// Replicas describes all replicas on this node, in the order of range ids.
func (s *Store) Replicas() []*replica.Visible {
	var list []*replica.Visible
	for _, rep := range s.spans.all() {
		list = append(list, rep.Visible())
	}
	slices.SortFunc(list, func(a, b *replica.Visible) int {
		return int(a.Descriptor.Range) - int(b.Descriptor.Range)
	})
	return list
}

// Size returns how much data a range has on this node. It may be a little old. If the live bytes
// are unknown and the range is ordered here, Size has them counted in the background.
func (s *Store) Size(r base.RangeID) replica.Size {
	rep := s.spans.get(r)
	if rep == nil {
		return replica.Size{}
	}
	size := rep.Size(s.opts.Clock.Coarse())
	// one that is being restored would refuse the count
	if v := rep.Visible(); v.Serving && !v.Counted && !v.Loading && v.Descriptor.Topic == 0 {
		s.liveCounter.begin(s, r)
		size.Until = 0 // another count may be under way
	}
	return size
}

// panicked ends the node because a replica can't go on. If the error's kind is Corrupt, the
// replica's log is damaged.
func (s *Store) panicked(err error) {
	if s.opts.LogDamaged != nil && fault.KindOf(err) == fault.Corrupt {
		s.opts.LogDamaged(err)
		return
	}
	s.opts.Fatal(err)
}

// oraclePrepareAttempts is the number of attempts, 50 ms apart, that let the oracle prepare its
// move: a little more than an election timeout.
const oraclePrepareAttempts = 25

// HandOver has every range that this node orders taken over by another replica, and none given to
// it any more. It returns how many ranges still need this node, which could do without: those that
// it orders, or that nobody orders as far as it knows, those with a write that it has yet to
// answer, and chains whose writes pass through it. Call it again until there are none. Placement
// takes replicas out of their chains, once it knows that the node stops.
func (s *Store) HandOver(attempt int) int {
	n, replicas := 0, s.Replicas()
	for _, v := range replicas {
		if inChain(v, s.opts.Node) {
			n++
		}
	}
	keepPlacement := n > 0 && attempt < oraclePrepareAttempts // another placement would first wait for the reports of all nodes
	for _, v := range replicas {
		if !elsewhere(v, s.opts.Node, base.RoleVoter) {
			continue
		}
		_ = s.Post(v.Descriptor.Range, replica.Retire{})
		if keepPlacement && v.Descriptor.Range == base.SystemRange {
			continue
		}
		_ = s.Post(v.Descriptor.Range, replica.Transfer{Prepared: attempt < oraclePrepareAttempts})
		if v.IsLeader || v.Leader == 0 || v.Unanswered > 0 {
			n++
		}
	}
	return n
}

// inChain says whether the writes of a chain pass through a node's replica, and others could serve
// without it. That is also so while the replica saves a new epoch, and is not active yet. One that
// was fenced waits for the record without it: if placement moves before it writes that, the next
// one needs the node's report.
func inChain(v *replica.Visible, node base.NodeID) bool {
	own, _ := v.Descriptor.ReplicaOn(node)
	return own.Role.Writes() && (!v.Fenced || v.Place.Role.Writes()) && elsewhere(v, node, base.RoleServing)
}

// elsewhere says whether another node has a replica with a role.
func elsewhere(v *replica.Visible, node base.NodeID, role base.Role) bool {
	return slices.ContainsFunc(v.Descriptor.Replicas, func(r base.ReplicaDescriptor) bool {
		return r.Node != node && r.Role == role
	})
}

// TransferLeadership asks a range's orderer, if it is here, to hand over to a replica.
func (s *Store) TransferLeadership(r base.RangeID, to base.ReplicaID) {
	_ = s.Post(r, replica.Transfer{To: to, Prepared: true})
}

// PeerGone tells that the process of a node no longer runs, as far as this node can see:
// replicas that follow one there need not wait for its silence.
func (s *Store) PeerGone(n base.NodeID) {
	for _, v := range s.Replicas() {
		if v.Leader == n {
			_ = s.Post(v.Descriptor.Range, replica.PeerGone{Node: n})
		}
	}
}
