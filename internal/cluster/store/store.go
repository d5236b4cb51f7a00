// Package store manages the replicas on one node. It reopens them at startup, creates and removes
// them, submits requests to them and reads their state. It also connects them to the node services
// that they need: timestamps, RPC, snapshots and delivery sessions. Request routing and client
// protocols belong to higher layers.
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
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/disk/statestore"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Options configure a Store. Tick and ElectionTicks must be the same on every node of a
// cluster.
type Options struct {
	Node base.NodeID
	// Instance identifies the node's current stores. It changes when the node loses them. Replicas
	// that belong to another instance ID are rejected.
	Instance      base.InstanceID
	Clock         clock.Clock
	Steady        clock.Steady  // detects when Clock has been paused, because a pause invalidates leases
	Tick          time.Duration // default 100 ms
	ElectionTicks int           // default 10
	Workers       int           // number of workers, plus an uncounted one for the system range; default 2
	Log           *logstore.Store
	Engine        engine.Engine // the state store's engine
	Transport     transport.Transport
	Peers         *rpc.Peers
	Oracle        oracle.Options
	Dispatch      dispatch.Options
	Machines      Machines
	Supervised    bool         // the node sends heartbeats to placement, and passes the responses to Learn
	TimeJumps     bool         // set on a development node; see Store.Jump
	DiskFull      *fault.Error // replaces the error for a full disk; may be nil
	// KeepEntries is how many applied log entries a replica keeps for slow followers. 0 means 4096,
	// or fewer if the node has more than 256 replicas.
	KeepEntries uint64
	// Proposals is the memory pool for commands. A command holds its memory from its arrival until
	// its response is sent. The field Reads, below, similarly limits the reads that this node
	// serves for other nodes. For both fields, nil means no limit.
	Proposals *admission.Pool
	// Unsaved is the memory pool for entries that have not been written to the log store yet; see
	// replica.Options. The system range is exempt.
	Unsaved *admission.Pool
	Reads   *admission.MemoryLimiter
	// Snapshots is the memory pool for outgoing snapshots.
	Snapshots *admission.Pool
	// Watches is the memory pool for the recent changes of watched ranges, and for lease timers.
	Watches *admission.Pool
	Limits  Limits
	Collect Collect
	Logger  *slog.Logger
	Observe *observe.Listener // must be created with observe.Join; nil means no listener
	// Recover finishes a transaction whose coordinator is unresponsive. It must not block. Nil
	// disables recovery.
	Recover func(*base.Holder)
	// Decide evaluates the guards of a range's due events. A guard is a delivery condition on keys.
	// Decide must not block. If it is nil, guards are not evaluated.
	Decide func(base.RangeID)
	// ReleaseKeys deletes the keys of an ending key lease, or prunes the list of a live one. It
	// must not block. If it is nil, a lease ends only if one command can delete all its keys.
	ReleaseKeys func(leaseKey []byte)
	// SystemNodes returns the nodes that were last known to hold replicas of the system range.
	SystemNodes func() []base.NodeID
	// After runs a callback on another goroutine after a delay. The callback is allowed to block.
	// The default implementation starts a goroutine. The simulator's implementation runs the
	// callback inline if the delay is zero.
	After func(time.Duration, func())
	// IdleCPUs returns how many CPU cores were idle recently. Backups are throttled harder when
	// less than one core is idle. If IdleCPUs is nil, one core is assumed to be idle.
	IdleCPUs func() float64
	// Fatal is called on an unrecoverable error. The node must then stop (S6).
	Fatal func(error)
	// LogCorrupt is called instead of Fatal when a replica finds that its log is corrupt or has
	// lost its last entries. Such a log can be repaired from other replicas. If LogCorrupt is nil,
	// Fatal is called.
	LogCorrupt func(error)
}

// Machines maps each supported replication protocol to its constructor.
type Machines map[base.Protocol]func(replication.Start) (replica.Machine, error)

// of returns the constructor for a range's replication protocol, or an error if this version does
// not support that protocol.
func (m Machines) of(d *base.RangeDescriptor) (func(replication.Start) (replica.Machine, error), error) {
	if newMachine := m[d.Protocol]; newMachine != nil {
		return newMachine, nil
	}
	return nil, fault.New(fault.Unimplemented,
		"range %d uses the replication protocol %s, which this version does not support",
		d.Range, d.Protocol).
		OnRange(d.Range).WithRemedy("upgrade this node to a version that supports the protocol")
}

// Limits caps the memory that a node uses, regardless of its data and load. If a field is zero, the
// package that enforces that limit uses its own default.
type Limits struct {
	Mailbox           int // items queued per worker; see scheduler.Options
	MaxQueued         int // requests queued per range; see replica.Options
	VersionCacheBytes int // size of the cache for each key's newest version; see engine.WithVersionCache
	Scans             int // concurrent scans of keys or events; 0 means no limit; see BeginScan
}

// ElectionTimeout returns how long, at least, a follower waits to hear from the leader before it
// starts an election.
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
	if o.IdleCPUs == nil {
		o.IdleCPUs = func() float64 { return 1 }
	}
	o.Collect.setDefaults()
	if o.Recover == nil {
		o.Recover = func(*base.Holder) {}
	}
	if o.Decide == nil {
		o.Decide = func(base.RangeID) {}
	}
	if o.ReleaseKeys == nil {
		o.ReleaseKeys = func([]byte) {}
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
	requestLogs []mvcc.RequestLog // one per worker, shared by its replicas
	commits     *scheduler.Committer
	oracle      *oracleclient.Fetcher
	sessions    *sessions.Sessions
	snapshots   *snapshots.Snapshots
	backups     *backups.Backups
	disk        *Disk
	backlog     *admission.Pool // see replica.Options

	sendPermits atomic.Pointer[func(*wire.Permits)] // see RoutePermits

	begun    clock.Mono // approximately when the process started
	started  atomic.Bool
	features replica.Features
	informed atomic.Bool             // a heartbeat response has named the feature level
	learned  atomic.Pointer[learned] // nil until the first heartbeat response
	median   atomic.Pointer[medianReport]
	outageAt atomic.Int64 // a clock.Mono; see lastOutage
	lease    nodeLease
	reads    reads
	scans    *semaphore.Weighted

	spans        spanTable
	damaged      damagedReplicas
	pending      pendingMessages
	lastReported atomic.Pointer[logstore.Tombstone] // the tombstone that Store.Removed returned most recently
	liveCounter  liveCounter
	quotas       atomic.Pointer[wire.Quotas]   // nil until placement has sent a list
	members      atomic.Pointer[[]base.NodeID] // nil until placement has sent a list
	gc           collector
	switcher     protocolSwitcher
	flusher      flusher
	speed        diskSpeed
	flow         flow
	progress     replica.Progress
}

// Open recovers every replica that the node holds. The replicas do not run until Start is called.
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
		disk:    &Disk{node: o.Node, observe: o.Observe, cause: o.DiskFull},
		backlog: admission.NewPool(maxBacklogEntries),
		begun:   o.Clock.Mono(),
		pending: pendingMessages{ranges: make(map[base.RangeID]pendingMessage)},
		damaged: damagedReplicas{ranges: make(map[base.RangeID]damagedReplica)},
		lease:   nodeLease{steady: o.Steady},
		scans:   semaphore.NewWeighted(int64(cmp.Or(o.Limits.Scans, math.MaxInt))),
	}
	s.disk.spare.Store(math.MaxUint64) // until the first measurement
	s.switcher.Store, s.flusher.opts = s, &s.opts
	s.speed.store = s
	s.gc = collector{s: s, last: make(map[base.RangeID]passRecord)}
	s.oracle = oracleclient.New(oracleclient.Options{
		Node: o.Node, Clock: o.Clock, Peers: o.Peers, SystemNodes: o.SystemNodes, Fetched: o.Observe.TimestampsFetched,
		Leader: func() base.NodeID {
			if v := s.Replica(base.SystemRange); v != nil {
				return v.Leader
			}
			return 0
		},
		Witness: func() wire.Witness { return s.witness(base.SystemRange) },
	})
	s.sessions = sessions.New(o.Node, o.Peers, o.Transport)
	s.snapshots = snapshots.New(snapshots.Options{
		Node: o.Node, Clock: o.Clock, States: s.state, Peers: o.Peers, Transport: o.Transport, Memory: o.Snapshots,
		After: o.After, Logger: o.Logger, Observe: o.Observe,
	}, snapshotStore{s})
	s.backups = backups.New(backups.Options{
		Node: o.Node, Clock: o.Clock, Engine: o.Engine, Peers: o.Peers, After: o.After, IdleCPUs: o.IdleCPUs,
	}, s)
	s.disk.dropBackups = s.backups.DropAll
	s.commits = scheduler.NewCommitter(o.Transport, o.Clock, s.speed.synced, o.Fatal)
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

// Start runs the workers and the committer on their own goroutines. The simulator drives them
// through Workers and Committer instead.
func (s *Store) Start() {
	s.started.Store(true)
	go s.commits.Run()
	for _, w := range s.workers {
		go w.Run()
	}
}

// Workers returns the workers, so that the simulator can run their loops one iteration at a time.
func (s *Store) Workers() []*scheduler.Worker { return s.workers }

// Committer returns the committer, so that the simulator can drive it step by step.
func (s *Store) Committer() *scheduler.Committer { return s.commits }

// Cluster holds the cluster-wide settings that a node learns from the placement service.
type Cluster struct {
	Level        uint32       // the feature level that all nodes support (K12)
	SnapshotRate uint64       // snapshot rate limit in bytes per second, per node and direction; 0 means none
	Lease        *Lease       // a new lease for this node; nil if none was granted
	Quotas       *wire.Quotas // nil means no change
	// Clock is the median wall clock, or nil if placement does not know it.
	Clock *wire.MedianClock
	// Members lists all nodes of the cluster. An empty list means no change.
	Members []base.NodeID
	// LowDisk lists the live nodes that are low on disk space, and Silent those that send no
	// heartbeats.
	LowDisk, Silent []base.NodeID
}

// learned is the latest heartbeat response.
type learned struct {
	Cluster
	at clock.Mono
}

// Learn applies the cluster settings from a heartbeat response. It is called at least once a
// second, so it also serves as the trigger for periodic cleanup and garbage collection.
func (s *Store) Learn(c Cluster) {
	s.features.Raise(c.Level)
	if c.Level > 0 {
		s.informed.Store(true)
	}
	s.noteContact(c)
	if c.Clock != nil {
		s.learnMedian(*c.Clock)
	}
	s.snapshots.Limit(c.SnapshotRate)
	s.snapshots.Tidy()
	s.backups.Tidy()
	s.gc.beginRound()
	if c.Quotas != nil {
		s.quotas.Store(c.Quotas)
	}
	if len(c.Members) > 0 {
		s.members.Store(&c.Members)
	}
	if c.Lease != nil {
		s.lease.last.Store(c.Lease)
	}
}

// contactTimeout is how long after a heartbeat response a node assumes that placement hears from
// it.
const contactTimeout = 3 * time.Second

// InContact reports whether placement has responded to a recent heartbeat.
func (s *Store) InContact() bool {
	last := s.learned.Load()
	return last != nil && s.opts.Clock.Coarse().Sub(last.at) < contactTimeout
}

func (s *Store) noteContact(c Cluster) {
	now := s.opts.Clock.Mono()
	if s.lacksContact(now) {
		s.outageAt.Store(int64(now))
	}
	s.learned.Store(&learned{Cluster: c, at: now})
}

// lacksContact reports whether the node has waited too long for a heartbeat response, which may be
// its first.
func (s *Store) lacksContact(now clock.Mono) bool {
	since := s.begun
	if last := s.learned.Load(); last != nil {
		since = last.at
	}
	return now.Sub(since) >= contactTimeout
}

// lastOutage implements replica.Options.LastOutage. It remembers an outage, because the leaders may
// have been paused or blocked throughout.
func (s *Store) lastOutage(now clock.Mono) clock.Mono {
	if s.lacksContact(now) {
		return now
	}
	return clock.Mono(s.outageAt.Load())
}

// Silent reports whether the placement service has said that another node sends no heartbeats.
func (s *Store) Silent(n base.NodeID) bool {
	last := s.learned.Load()
	return last != nil && n != s.Node() && slices.Contains(last.Silent, n)
}

// IsMember reports whether a node was in the last list of nodes that the placement service sent.
// Before the first list, every node counts as a member.
func (s *Store) IsMember(n base.NodeID) bool {
	members := s.members.Load()
	return members == nil || slices.Contains(*members, n)
}

// DeadNodes returns the number of nodes that send no heartbeats. `known` is false unless this node
// is in contact with placement.
func (s *Store) DeadNodes() (n int, known bool) {
	if !s.InContact() {
		return 0, false
	}
	return len(s.learned.Load().Silent), true
}

// Level returns the feature level that all nodes of the cluster support, as far as this node knows.
func (s *Store) Level() uint32 { return s.features.Level() }

// LevelKnown reports whether Level is the cluster's level. After a start, it may be lower.
func (s *Store) LevelKnown() bool { return s.informed.Load() || s.Level() == command.Level }

// Disk returns the monitor of the node's free disk space.
func (s *Store) Disk() *Disk { return s.disk }

// LastBackupAttempt returns when a backup last tried to pause this node's ranges, or 0.
func (s *Store) LastBackupAttempt() clock.Mono { return s.backups.LastAttempt() }

// Sessions returns the delivery sessions of this node's gateways.
func (s *Store) Sessions() *sessions.Sessions { return s.sessions }

// Close stops the workers and flushes the applied state to disk. Each worker first finishes the
// current pass of its event loop.
func (s *Store) Close() error {
	if !s.spans.close() {
		return nil
	}
	s.liveCounter.close()
	s.gc.close()
	s.flusher.close()
	if s.started.Load() {
		for _, w := range s.workers {
			w.Close()
		}
		s.commits.Close()
	}
	s.backups.Close()
	return s.opts.Engine.Flush()
}

// Node returns the node's ID.
func (s *Store) Node() base.NodeID { return s.opts.Node }

// Clock returns the node's clock.
func (s *Store) Clock() clock.Clock { return s.opts.Clock }

// Timestamps returns the timestamp fetcher that all components of the node share.
func (s *Store) Timestamps() *oracleclient.Fetcher { return s.oracle }

// workerIndex returns the index of the worker that owns a range, given the total number of workers.
//
// Worker 0 runs only the system range, which hosts the timestamp oracle. Reads and writes
// throughout the cluster wait for the oracle, so the disk writes of other ranges must not delay it.
func workerIndex(r base.RangeID, workers int) int {
	if r == base.SystemRange {
		return 0
	}
	return 1 + int(uint64(r)%uint64(workers-1))
}

func (s *Store) worker(r base.RangeID) *scheduler.Worker {
	return s.workers[workerIndex(r, len(s.workers))]
}

// Post queues an item for a range's replica. It returns an error, without calling item.Reject, if
// the replica is not on this node or the mailbox is full.
func (s *Store) Post(r base.RangeID, item replica.Item) error {
	if !s.spans.acceptsItems(r) {
		return scheduler.NotHosted(r)
	}
	if !s.worker(r).Post(r, item) {
		if s.spans.isClosed() {
			return fault.New(fault.Stopped, "node %d is shutting down", s.opts.Node).OnRange(r)
		}
		return fault.New(fault.Busy, "range %d has too many messages waiting", r).OnRange(r).
			WithRemedy("back off and retry")
	}
	return nil
}

// Submit queues an item for a range's replica. If the item cannot be queued, Submit rejects it
// immediately.
func (s *Store) Submit(r base.RangeID, item replica.Item) {
	err := s.Blocked(r)
	if err == nil {
		err = s.Post(r, item)
	}
	if err != nil {
		item.Reject(err)
	}
}

// Respond delivers a response to the local replica of range r, which sent the request. Unlike Post,
// it succeeds even if the worker's mailbox is full. If the replica no longer exists, the response
// is dropped.
func (s *Store) Respond(r base.RangeID, item replica.Item) { s.worker(r).Respond(r, item) }

// Replica returns the published state of a range's local replica, or nil if there is none.
func (s *Store) Replica(r base.RangeID) *replica.Visible {
	if rep := s.spans.get(r); rep != nil {
		return rep.Visible()
	}
	return nil
}

// ReplicaOf returns the published state of the local replica that holds key, or nil if there is
// none.
func (s *Store) ReplicaOf(key []byte) *replica.Visible {
	if list := s.spans.in(base.PointSpan(key)); len(list) > 0 {
		return list[0].Visible()
	}
	return nil
}

// Replicas returns the published state of all replicas on this node, sorted by range ID.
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

// Size returns the size of a range on this node, possibly from a cached estimate. If the size of
// the range's live data is unknown and this node leads the range, Size starts a background scan to
// measure it.
func (s *Store) Size(r base.RangeID) replica.Size {
	rep := s.spans.get(r)
	if rep == nil {
		return replica.Size{}
	}
	size := rep.Size(s.opts.Clock.Coarse())
	// Do not measure the live data of a range that is being restored. Such a range would reject the
	// measurement.
	if v := rep.Visible(); v.Serving && !v.Counted && !v.Loading && v.Descriptor.Topic == 0 {
		s.liveCounter.begin(s, r)
		size.Until = 0 // make the caller ask again soon, in case liveCounter was busy with another range
	}
	return size
}

// panicked stops the node after an unrecoverable error in a replica. An error of kind Corrupt means
// that the replica's log is corrupt.
func (s *Store) panicked(err error) {
	if s.opts.LogCorrupt != nil && fault.KindOf(err) == fault.Corrupt {
		s.opts.LogCorrupt(err)
		return
	}
	s.opts.Fatal(err)
}

// oraclePrepareAttempts is how many calls of HandOver wait for the timestamp oracle to get ready to
// move to another node. The calls are 50 ms apart, so the total wait is slightly longer than an
// election timeout.
const oraclePrepareAttempts = 25

// HandOver prepares the node for a graceful shutdown. It transfers the leadership of the node's
// ranges to other replicas, and makes the node decline new leadership. Call HandOver repeatedly,
// with an increasing attempt number, until it returns 0.
//
// The result is the number of ranges that could run without this node but still depend on it:
//   - Ranges that the node leads, or that have no known leader.
//   - Ranges in which the node has appended a write whose outcome is still pending.
//   - Chains whose writes pass through the node. The placement service removes the node from these
//     chains once it learns that the node is stopping.
func (s *Store) HandOver(attempt int) int {
	n, replicas := 0, s.Replicas()
	for _, v := range replicas {
		if inChain(v, s.opts.Node) {
			n++
		}
	}
	// Keep leading the system range until this node has left all its chains, but for at most
	// oraclePrepareAttempts calls. The system range's leader runs the placement service, which
	// removes the node from chains. A new leader would delay the removal, because it first waits
	// for heartbeats from all nodes.
	keepPlacement := n > 0 && attempt < oraclePrepareAttempts
	for _, v := range replicas {
		if !elsewhere(v, s.opts.Node, base.RoleVoter) {
			continue
		}
		_ = s.Post(v.Descriptor.Range, replica.Retire{})
		if keepPlacement && v.Descriptor.Range == base.SystemRange {
			continue
		}
		_ = s.Post(v.Descriptor.Range, replica.Transfer{Prepared: attempt < oraclePrepareAttempts})
		if v.IsLeader || v.Leader == 0 || v.PendingWrites > 0 {
			n++
		}
	}
	return n
}

// inChain reports whether the node should leave a chain before it stops. That is the case if writes
// pass through the node's replica, and another replica can serve the range.
//
// An inactive replica still counts as part of the chain in two cases:
//   - It is still saving a new chain configuration.
//   - It has been told to stop participating (fenced), but has not yet seen a configuration that
//     excludes it. The placement service could get a new leader before writing that configuration,
//     and the new leader would need a heartbeat from this node.
func inChain(v *replica.Visible, node base.NodeID) bool {
	own, _ := v.Descriptor.ReplicaOn(node)
	return own.Role.Writes() && (!v.Fenced || v.Place.Role.Writes()) && elsewhere(v, node, base.RoleServing)
}

// elsewhere reports whether any other node has a replica of the range with the given role.
func elsewhere(v *replica.Visible, node base.NodeID, role base.Role) bool {
	return slices.ContainsFunc(v.Descriptor.Replicas, func(r base.ReplicaDescriptor) bool {
		return r.Node != node && r.Role == role
	})
}

// TransferLeadership asks the local replica of a range, if it is the leader, to transfer leadership
// to another replica.
func (s *Store) TransferLeadership(r base.RangeID, to base.ReplicaID) {
	_ = s.Post(r, replica.Transfer{To: to, Prepared: true})
}

// Wake asks the local replica of a range to wake its Raft group.
func (s *Store) Wake(r base.RangeID) { _ = s.Post(r, replica.Wake{}) }

// PeerGone reports that the process of node n appears to have exited. Local replicas whose leader
// is on n then need not wait for the election timeout.
func (s *Store) PeerGone(n base.NodeID) {
	for _, v := range s.Replicas() {
		if v.Leader == n {
			_ = s.Post(v.Descriptor.Range, replica.PeerGone{Node: n})
		}
	}
}
