package base

// Protocol is the replication protocol of a range. The values are stored on disk and must never
// change.
type Protocol uint8

const (
	ProtocolRaft  Protocol = 1
	ProtocolChain Protocol = 2
	// NoProtocol is the successor protocol of a range whose log has ended permanently because its
	// topic or keyspace is being deleted. It has the highest value that fits into the one byte that
	// state records use for the protocol.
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

// Has reports whether a replica can have role r under the protocol. It accepts any role for an
// unknown protocol, which a later version of Almanac may have introduced.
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
	// Raft changes voters by joint consensus: during the change, both a majority of the old voters
	// and a majority of the new voters must agree. A replica with RoleVoter is in both sets.
	RoleIncoming Role = 3 // votes only in the new set
	RoleOutgoing Role = 4 // votes only in the old set, and then leaves the Raft group
	RoleDemoting Role = 5 // votes only in the old set, and then becomes a learner

	// These are the roles in a chain. The descriptor lists a chain's replicas in chain order.
	RoleServing Role = 6 // in the write path, and holds every committed entry
	RoleJoining Role = 7 // in the write path, but may lack committed entries
	RoleSyncing Role = 8 // catches up from the tail, and is not in the write path yet
	RoleOut     Role = 9 // has stale data and does not participate in the chain
	// RoleOrphan marks a replica whose data the chain has abandoned on a user's command. The
	// replica keeps the data but serves nothing, until a user decides whether to use or discard it.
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

// Newest reports whether replicas with this role can serve reads of the newest versions without
// contacting the leader.
func (r Role) Newest() bool { return r == RoleServing }

// Joint reports whether the role exists only in a joint Raft configuration.
func (r Role) Joint() bool { return r == RoleIncoming || r == RoleOutgoing || r == RoleDemoting }

// Settled reports whether the role is a steady state. A range is fully replicated and not being
// reconfigured if all its replicas have such a role.
func (r Role) Settled() bool { return r == RoleVoter || r == RoleServing }

// IsOldVoter reports whether the replica is a voter in the old configuration, that is, before any
// membership change in progress.
func (r Role) IsOldVoter() bool { return r == RoleVoter || r == RoleOutgoing || r == RoleDemoting }

// IsNewVoter reports whether the replica is a voter in the new configuration, that is, after any
// membership change in progress.
func (r Role) IsNewVoter() bool { return r == RoleVoter || r == RoleIncoming }

// ReplicaDescriptor describes where a replica is located. A replica belongs to one instance of a
// node. If the node loses its stores, it may get another replica of the range, but this replica
// never returns.
type ReplicaDescriptor struct {
	Node     NodeID
	Instance InstanceID
	Replica  ReplicaID
	Role     Role
}

// RangeDescriptor describes a range and its replicas. In a new range, the first replica becomes the
// leader if it can.
type RangeDescriptor struct {
	Range       RangeID
	Span        Span
	SpanEpoch   uint64 // increases when the span changes; fences commands that were meant for the old span
	ConfigEpoch uint64 // increases when the membership changes; fences messages between replicas
	Protocol    Protocol
	Keyspace    KeyspaceID // 0 if the range belongs to a topic
	Topic       TopicID    // 0 if the range belongs to a keyspace
	Replicas    []ReplicaDescriptor
	NextReplica ReplicaID // the ID of the next new replica; all lower IDs have been used
	Term        uint64    // the term of a chain's head; 0 under Raft, which keeps its own terms
	Target      uint8     // number of replicas that a user has set for this chain; 0 means the policy's number
}

// MaxChain is the maximum number of replicas in a chain.
const MaxChain = 9

// FirstEpoch is the first configuration epoch of a chain, and the first term of its head. It is
// higher than the initial term of every log.
const FirstEpoch = 6

// Shares holds the percentage of a chain's writes that arrived through the node of each replica in
// the last full minute, in chain order. All values are zero if there were too few writes.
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

// Voters returns the number of voting replicas, or of serving replicas in a chain. In a joint
// configuration, it returns the size of the smaller of the old and the new set of voters.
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

// Orphaned reports whether the range has a replica with RoleOrphan.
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
	HTTP        string // for HTTP, as host:port; empty if unknown
	Version     string // version of the node's binary
	Instance    InstanceID
	Incarnation Incarnation // zero until the node has joined a cluster
}

// Incarnation distinguishes the processes of a node, so that other nodes notice an old or
// copied data directory.
type Incarnation struct {
	Directory uint64 // ordinal number of the node's instance, starting at 1
	Starts    uint64 // number of times that a process has started as this instance
	Process   uint64 // random number that identifies the process
}

// After reports whether i certainly started after j, either as a later instance or as a later start
// of the same instance.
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
