package base

// Protocol says how a group of replicas keeps its logs equal. The numbers are on disk and never
// change.
type Protocol uint8

const (
	ProtocolRaft  Protocol = 1
	ProtocolChain Protocol = 2
	// NoProtocol follows when the log of a range ends for good, because its topic or keyspace is
	// being deleted. It is the highest number, because records of states have one byte for it.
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

// Has says whether replicas can have this role under the protocol. A protocol of a later version
// may have any.
func (p Protocol) Has(r Role) bool {
	switch p {
	case ProtocolRaft:
		return r >= RoleVoter && r <= RoleDemoting
	case ProtocolChain:
		return r >= RoleServing && r <= RoleOrphan
	}
	return true
}

// Role is the role of a replica in its group. The numbers are on disk and never change.
type Role uint8

const (
	RoleVoter   Role = 1
	RoleLearner Role = 2 // gets the log and does not vote
	// While a group changes voters, its configuration is joint: a majority of the old voters and a
	// majority of the new ones must agree. RoleVoter is in both.
	RoleIncoming Role = 3 // votes among the new ones only
	RoleOutgoing Role = 4 // votes among the old ones only; it leaves the group
	RoleDemoting Role = 5 // votes among the old ones only; it becomes a learner

	// The replicas of a chain stand in its order.
	RoleServing Role = 6 // in the write path, and holds every committed entry
	RoleJoining Role = 7 // in the write path, but may lack committed entries
	RoleSyncing Role = 8 // the tail feeds it, and it counts for nothing
	RoleOut     Role = 9 // has old data and takes no part
	// RoleOrphan is that of a replica whose data was given up. It keeps them and serves nothing,
	// until a user wants them or not.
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

// Writes says whether a chain's writes pass through replicas with this role.
func (r Role) Writes() bool { return r == RoleServing || r == RoleJoining }

// Reads says whether replicas with this role serve reads.
func (r Role) Reads() bool { return r.Newest() || r.Stood() || r.Stays() }

// Newest says whether replicas with this role serve reads of the newest versions without the
// orderer.
func (r Role) Newest() bool { return r == RoleServing }

// Joint says whether replicas with this role exist in joint configurations only.
func (r Role) Joint() bool { return r == RoleIncoming || r == RoleOutgoing || r == RoleDemoting }

// Settled says whether a range is whole if all its replicas have such roles.
func (r Role) Settled() bool { return r == RoleVoter || r == RoleServing }

// Stood says whether the replica voted before the changes under way began.
func (r Role) Stood() bool { return r == RoleVoter || r == RoleOutgoing || r == RoleDemoting }

// Stays says whether the replica votes once all changes under way are done.
func (r Role) Stays() bool { return r == RoleVoter || r == RoleIncoming }

// ReplicaDescriptor says where a replica is. It lives and dies with its instance: if the node loses
// its stores, it may get another replica of the range, but never this one again.
type ReplicaDescriptor struct {
	Node     NodeID
	Instance InstanceID
	Replica  ReplicaID
	Role     Role
}

// RangeDescriptor describes a range and its replicas. The first replica leads a new range
// if it can.
type RangeDescriptor struct {
	Range       RangeID
	Span        Span
	SpanEpoch   uint64 // rises when the span changes; fences keys
	ConfigEpoch uint64 // rises when the members change; fences messages between replicas
	Protocol    Protocol
	Keyspace    KeyspaceID // 0 if the range belongs to a topic
	Topic       TopicID    // 0 if the range belongs to a keyspace
	Replicas    []ReplicaDescriptor
	NextReplica ReplicaID // the id for the next new replica; lower ones are used up
	Term        uint64    // in which a chain's head orders; 0 under raft, which elects by terms of its own
	Target      uint8     // how many replicas a user wants of this chain; 0: as many as the policy says
}

// MaxChain is the greatest number of replicas of a chain.
const MaxChain = 9

// FirstEpoch is the configuration epoch with which a chain begins, and the head's first term. It is
// above the term with which all logs begin.
const FirstEpoch = 6

// Shares say through which nodes the writes of a chain came in the last whole minute: percent, by
// the replicas in their order. They are zero if there were few.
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

// Voters returns the number of replicas that vote, or that serve in a chain. While voters change,
// the old ones and the new ones must agree, and the smaller number counts.
func (d *RangeDescriptor) Voters() int {
	old, next := 0, 0
	for i := range d.Replicas {
		if d.Replicas[i].Role.Stood() || d.Replicas[i].Role == RoleServing {
			old++
		}
		if d.Replicas[i].Role.Stays() || d.Replicas[i].Role == RoleServing {
			next++
		}
	}
	return min(old, next)
}

// Ends returns the nodes of a chain's head and tail; 0 under other protocols.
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

// Orphaned says whether a node keeps data of the range that was given up.
func (d *RangeDescriptor) Orphaned() bool {
	for i := range d.Replicas {
		if d.Replicas[i].Role == RoleOrphan {
			return true
		}
	}
	return false
}

// NodeOf returns the node that has a replica, or 0.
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
	Version     string // of the binary
	Instance    InstanceID
	Incarnation Incarnation // zero until the node has joined a cluster
}

// Incarnation distinguishes the processes of a node, so that other nodes notice an old or
// copied data directory.
type Incarnation struct {
	Directory uint64 // number of the node's instance, starting at 1
	Starts    uint64 // how often a process has started as this instance
	Process   uint64 // random number of the process
}

// After says whether i certainly started after j: as a later instance, or at a later start of the
// same one.
func (i Incarnation) After(j Incarnation) bool {
	if i.Directory != j.Directory {
		return i.Directory > j.Directory
	}
	return i.Starts > j.Starts
}

// EntryType says what a log entry contains. The numbers are on disk and never change.
type EntryType uint8

const (
	EntryCommand        EntryType = 1
	EntryConfiguration  EntryType = 2
	EntryNoop           EntryType = 3
	EntryProtocolSwitch EntryType = 4
)

// Entry is an entry of a range's log. Its Data never changes.
type Entry struct {
	Index uint64
	Term  uint64
	Type  EntryType
	Data  []byte
}

// Size returns the entry's approximate size in memory and on disk, in bytes.
func (e *Entry) Size() int { return len(e.Data) + 24 }

// LogMark is a place in a range's log.
type LogMark struct {
	Index uint64
	Term  uint64
}
