package base

// Protocol is the replication protocol of a range. The values are stored on disk and must never
// change.
type Protocol uint8

const (
	ProtocolRaft  Protocol = 1
	ProtocolChain Protocol = 2
	// NoProtocol marks a range whose topic or keyspace is being deleted. The range's state then
	// lists NoProtocol as the next protocol, which means that the log has ended permanently. 127 is
	// the highest value that the state record can encode in one byte.
	NoProtocol Protocol = 127
)

// String returns the name of the protocol, as policies and the command line use it.
func (p Protocol) String() string {
	switch p {
	case ProtocolRaft:
		return "raft"
	case ProtocolChain:
		return "chain"
	}
	return "unknown"
}

// Has reports whether a replica can have role r under protocol p. If p is unknown, Has returns true
// for every role, because p may come from a newer version of Almanac.
func (p Protocol) Has(r Role) bool {
	switch p {
	case ProtocolRaft:
		return r >= RoleVoter && r <= RoleDemoting
	case ProtocolChain:
		return r >= RoleServing && r <= RoleOrphan
	}
	return true
}

// Role is the role of a replica in its Raft group or chain. The values are stored on disk and must
// never change.
type Role uint8

const (
	RoleVoter   Role = 1
	RoleLearner Role = 2 // receives the log but does not vote
	// Raft changes voters by joint consensus: during the change, decisions need a majority in both
	// the old and the new configuration. A replica with RoleVoter votes in both.
	RoleIncoming Role = 3 // votes only in the new configuration
	RoleOutgoing Role = 4 // votes only in the old configuration, and then leaves the Raft group
	RoleDemoting Role = 5 // votes only in the old configuration, and then becomes a learner

	// These are the roles in a chain. The descriptor lists a chain's replicas in chain order.
	RoleServing Role = 6 // writes pass through this replica, and it holds every committed entry
	RoleJoining Role = 7 // writes pass through this replica, but it may lack committed entries
	RoleSyncing Role = 8 // copies missing data from the chain's tail; writes do not pass through it yet
	RoleOut     Role = 9 // has stale data and does not participate in the chain
	// RoleOrphan marks a replica that was dropped when a user forced its chain to continue without
	// it. The replica serves no requests. It keeps its data until a user decides whether to use or
	// discard that data.
	RoleOrphan Role = 10
)

// String returns the name of the role, as users see it.
func (r Role) String() string {
	names := [...]string{RoleVoter: "voter", RoleLearner: "learner", RoleIncoming: "incoming", RoleOutgoing: "outgoing",
		RoleDemoting: "demoting",
		RoleServing:  "serving", RoleJoining: "joining", RoleSyncing: "syncing", RoleOut: "out", RoleOrphan: "orphan"}
	if r == 0 || int(r) >= len(names) {
		return "unknown"
	}
	return names[r]
}

// Writes reports whether a chain's writes pass through replicas with this role.
func (r Role) Writes() bool { return r == RoleServing || r == RoleJoining }

// Reads reports whether replicas with this role serve reads.
func (r Role) Reads() bool { return r.Newest() || r.IsOldVoter() || r.IsNewVoter() }

// Newest reports whether a replica with this role can read the latest value of a key without
// contacting the leader.
func (r Role) Newest() bool { return r == RoleServing }

// Joint reports whether the role exists only in a joint Raft configuration.
func (r Role) Joint() bool { return r == RoleIncoming || r == RoleOutgoing || r == RoleDemoting }

// Settled reports whether the role is a steady state: a Raft voter or a serving chain replica. If
// all replicas of a range have settled roles, the range is fully replicated and is not being
// reconfigured.
func (r Role) Settled() bool { return r == RoleVoter || r == RoleServing }

// IsOldVoter reports whether the replica is a voter. During a membership change, it checks the old
// configuration.
func (r Role) IsOldVoter() bool { return r == RoleVoter || r == RoleOutgoing || r == RoleDemoting }

// IsNewVoter reports whether the replica is a voter. During a membership change, it checks the new
// configuration.
func (r Role) IsNewVoter() bool { return r == RoleVoter || r == RoleIncoming }

// ReplicaDescriptor describes where a replica is located.
//
// A node gets a new InstanceID when it loses its stores, and each replica is tied to one
// InstanceID. A replica is therefore lost permanently with the stores. The node can later get a new
// replica of the same range.
type ReplicaDescriptor struct {
	Node     NodeID
	Instance InstanceID
	Replica  ReplicaID
	Role     Role
}

// RangeDescriptor describes a range and its replicas. When a range is created, the first entry of
// Replicas is the preferred leader.
type RangeDescriptor struct {
	Range RangeID
	Span  Span
	// SpanEpoch is the version of Span, and increases whenever Span changes. The range uses it to
	// reject commands that were meant for an earlier span.
	SpanEpoch uint64
	// ConfigEpoch is the version of the membership, and increases whenever the membership changes.
	// Replicas use it to recognize messages from an outdated membership.
	ConfigEpoch uint64
	Protocol    Protocol
	Keyspace    KeyspaceID // 0 if the range belongs to a topic
	Topic       TopicID    // 0 if the range belongs to a keyspace
	Replicas    []ReplicaDescriptor
	NextReplica ReplicaID // the ID that the next replica will get; all lower IDs have been used
	Term        uint64    // leadership term of a chain's head; 0 under Raft, which tracks terms itself
	// Target is the number of replicas that a user has requested for this chain. If it is 0, the
	// chain uses the replication factor of its keyspace or topic.
	Target uint8
}

// MaxChain is the maximum number of replicas in a chain.
const MaxChain = 9

// FirstEpoch is the initial value of both ConfigEpoch and Term in a chain's descriptor. It must be
// higher than the nonzero term with which the log of a new range starts.
const FirstEpoch = 6

// Shares shows which nodes a chain's writes arrive through. It holds one percentage per replica, in
// chain order: the share of writes that arrived through that replica's node. The shares are
// measured over the last full minute. They are all zero if that minute had too few writes.
type Shares [MaxChain]uint8

// ReplicaOn returns the replica on a node.
func (d *RangeDescriptor) ReplicaOn(n NodeID) (ReplicaDescriptor, bool) {
	for _, r := range d.Replicas {
		if r.Node == n {
			return r, true
		}
	}
	return ReplicaDescriptor{}, false
}

// Voters returns the number of voters of a Raft group, or the number of serving replicas of a
// chain. During a joint consensus change, it counts the old and the new voters separately, and
// returns the smaller count.
func (d *RangeDescriptor) Voters() int {
	old, next := 0, 0
	for i := range d.Replicas {
		if d.Replicas[i].Role.IsOldVoter() || d.Replicas[i].Role == RoleServing {
			old++
		}
		if d.Replicas[i].Role.IsNewVoter() || d.Replicas[i].Role == RoleServing {
			next++
		}
	}
	return min(old, next)
}

// Ends returns the nodes of a chain's head and tail. Both are 0 if the range is not a chain.
func (d *RangeDescriptor) Ends() (head, tail NodeID) {
	for _, r := range d.Replicas {
		if !r.Role.Writes() {
			continue
		}
		if head == 0 {
			head = r.Node
		}
		tail = r.Node
	}
	return head, tail
}

// Orphaned reports whether the range has a replica with RoleOrphan. Such a replica was dropped from
// its chain by a forced recovery.
func (d *RangeDescriptor) Orphaned() bool {
	for i := range d.Replicas {
		if d.Replicas[i].Role == RoleOrphan {
			return true
		}
	}
	return false
}

// NodeOf returns the node that hosts the given replica, or 0 if the range has no such replica.
func (d *RangeDescriptor) NodeOf(id ReplicaID) NodeID {
	for _, r := range d.Replicas {
		if r.Replica == id {
			return r.Node
		}
	}
	return 0
}

// NodeDescriptor describes a node and its addresses.
type NodeDescriptor struct {
	Node        NodeID
	Address     string // for clients, as host:port
	Peer        string // for other nodes, as host:port
	HTTP        string // address of the HTTP port, as host:port; empty if unknown
	Version     string // version of the node's binary
	Instance    InstanceID
	Incarnation Incarnation // zero until the node has joined a cluster
}

// Incarnation identifies one run of a node's process. Other nodes compare incarnations to detect a
// node that was started from an outdated or copied data directory.
type Incarnation struct {
	Directory uint64 // 1 for the node's first data directory; increases with each new InstanceID
	Starts    uint64 // number of times that the node has started with this InstanceID
	Process   uint64 // random number that identifies the process
}

// After reports whether the process i certainly started after the process j. That is the case if i
// belongs to a later instance of the node, or has the same instance and a higher start count.
func (i Incarnation) After(j Incarnation) bool {
	if i.Directory != j.Directory {
		return i.Directory > j.Directory
	}
	return i.Starts > j.Starts
}

// EntryType specifies what a log entry contains. The values are stored on disk and must never
// change.
type EntryType uint8

const (
	EntryCommand        EntryType = 1
	EntryConfiguration  EntryType = 2
	EntryNoop           EntryType = 3
	EntryProtocolSwitch EntryType = 4
)

// Entry is an entry of a range's log. Its Data must not be modified.
type Entry struct {
	Index uint64
	Term  uint64
	Type  EntryType
	Data  []byte
}

// Size returns the entry's approximate size in memory and on disk, in bytes.
func (e *Entry) Size() int { return len(e.Data) + 24 }

// LogMark identifies an entry of a range's log by its index and term.
type LogMark struct {
	Index uint64
	Term  uint64
}

// OnlyVoters reports whether all replicas are Raft voters, so that no membership change is in
// progress.
func (d *RangeDescriptor) OnlyVoters() bool {
	for _, r := range d.Replicas {
		if r.Role != RoleVoter {
			return false
		}
	}
	return true
}
