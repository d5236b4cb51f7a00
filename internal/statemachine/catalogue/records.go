// Package catalogue defines the cluster's metadata records, with their keys and their encoding. The
// records describe the cluster, its nodes, keyspaces, topics, consumer groups and ranges, and are
// stored in the system range. The placement service writes the records, and routers and gateways
// read them. The package itself does no I/O.
package catalogue

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Catalogue records are stored as ordinary keys in the system keyspace. Each key has the form
// "<table name>/<record key>". The type Table encodes the values.
const (
	tableCluster     = "cluster"   // the only Cluster record
	tableCounters    = "counters"  // the only Counters record
	tableNode        = "node/"     // keyed by node ID
	tableKeyspace    = "keyspace/" // keyed by name
	tableGCThreshold = "horizon/"  // keyed by keyspace ID
	tableTopic       = "topic/"    // keyed by name
	tableGroup       = "group/"    // keyed by topic ID, then name
	tableRange       = "range/"    // keyed by end key, so that one seek finds the range that contains a key
	tableDropped     = "dropped/"  // keyed by range ID; kept until the range's replicas are destroyed
	tableMove        = "move/"     // keyed by range ID; kept until the move is done or impossible
	tableSetting     = "setting/"  // keyed by name
	tableDrain       = "drain/"    // keyed by node ID; kept until the node is undrained or removed
	tableDeletion    = "deletion/" // keyed by keyspace ID, then topic ID; kept until the deletion is done

	// The four access control tables share one prefix.
	prefixAccess = "access/"
	tableRules   = prefixAccess + "rules"  // the only rbac.Rules record
	tableUser    = prefixAccess + "user/"  // keyed by name
	tableRole    = prefixAccess + "role/"  // keyed by name
	tableToken   = prefixAccess + "token/" // keyed by name
)

// Cluster is the record whose presence shows that the cluster has been formed.
type Cluster struct {
	ID base.ClusterID
}

// Node is the record of a node of the cluster.
type Node struct {
	base.NodeDescriptor
	Locality base.Locality
	Level    uint32 // the highest feature level that the node supports (K12); 0 until the node reports it
}

// Counters allocates IDs. Each field holds the next unused ID of its kind.
type Counters struct {
	Node  base.NodeID
	Range base.RangeID
	Topic base.TopicID
	Group base.GroupID
}

// Keyspace is the catalogue record of a keyspace and its policy. A keyspace has the same ID as its
// first range. Range IDs are never reused, so keyspace IDs are not reused either.
type Keyspace struct {
	ID       base.KeyspaceID
	Name     string
	Protocol base.Protocol
	Replicas int // replication factor; 0 means the default
	// SplitBytes is the size above which a range splits automatically; 0 means never.
	SplitBytes uint64
	Domains
	History History
	// SinceMS is the time from which the keyspace's history is complete, in ms since 1970. Older
	// versions might be missing, even if History says to keep them. SinceMS is 0 unless the
	// keyspace previously had a shorter History.
	SinceMS int64
	// QuotaBytes is the size of live data from which the keyspace rejects more; 0 means no limit.
	QuotaBytes uint64
	// FullBytes is the size of the live data when the keyspace reached its quota, and 0 while it is
	// below. A new placement leader uses this value until it has counted all ranges.
	FullBytes uint64
	Protected bool // a deletion fails
}

// Domains holds the constraints on where replicas are placed. Each constraint is a locality label,
// and an empty label means no constraint.
type Domains struct {
	In        string // all replicas must be on nodes with this label
	LeadersIn string // replicas on nodes with this label are preferred as leaders
}

// GCThreshold records that all ranges of a keyspace have raised their garbage collection threshold
// to at least the timestamp At (K8). Routers write this record.
type GCThreshold struct{ At base.Timestamp }

// Topic is the record of a topic and its policy.
type Topic struct {
	ID         base.TopicID
	Name       string
	Partitions uint32
	Replicas   int // requested replication factor; 0 means the default
	Protocol   base.Protocol
	Domains
	Limits    base.TopicPolicy // the limits that the topic's ranges enforce
	Known     Knowledge        // whether all ranges have received the current Limits
	Protected bool             // a deletion fails
}

// Knowledge says whether a topic's current limits have reached all of the topic's ranges. The
// values are stored on disk; never renumber them.
type Knowledge uint8

// These states track whether a topic's limits have reached its ranges.
const (
	LimitsKnown    Knowledge = 0
	LimitsUnknown  Knowledge = 1 // the topic is new, and some ranges may have no limits yet
	LimitsOutdated Knowledge = 2 // some ranges may still have earlier limits
)

// Group is a consumer group of a topic.
type Group struct {
	ID      base.GroupID
	Topic   base.TopicID
	Name    string
	Start   timeline.Start
	Policy  timeline.Policy // every field is set; defaults are already filled in
	Ready   bool            // the group's cursor and policy have been written to every partition
	Deleted bool            // the group is being deleted; the record stays until all partitions have removed it
	Push    Push
	// TrustsOffsets lets the start offsets of CronosDB's API apply to the existing group. The
	// clients of a group from before feature level 10 may have saved offsets that are too high.
	TrustsOffsets bool
}

// Push is the HTTP endpoint to which a group's events are pushed. Its URL is empty for an ordinary
// group.
type Push struct {
	URL    string
	Secret string // signs the requests; may be empty. Only backups return it to a client
	// Prefixes outlives the URL, so that events keep their webhook IDs if pushing starts again.
	Prefixes WebhookPrefixes
}

// Drain records a user's request to move replicas or leadership off a node.
type Drain struct {
	Node base.NodeID
	// OnlyLeaders is set if the node keeps its replicas and only transfers their leadership.
	OnlyLeaders bool
}

// Deletion records a user's request to delete a topic or a keyspace. Exactly one field is non-zero.
type Deletion struct {
	Keyspace base.KeyspaceID
	Topic    base.TopicID
}

// Move records that a replica of a range, or its leadership, must move to another node. The cause
// is a user's request or a full disk.
type Move struct {
	Range base.RangeID
	From  base.NodeID // the node that loses its replica; 0 if none does
	To    base.NodeID
	// Position is the place in the chain that the new replica takes once it has caught up. Position
	// 1 is the head. Position is 0 if the user requested no particular place, as in an ordinary
	// move of a replica or of leadership.
	Position uint8
}

// Setting is a setting of the cluster that a user has changed.
type Setting struct{ Name, Value string }

func systemKey(s string) []byte { return keys.User(base.SystemKeyspace, []byte(s)) }

func tableSpan(table string) base.Span {
	start := systemKey(table)
	return base.Span{Start: start, End: base.PrefixEnd(start)}
}

func orderedID(table string, ids ...uint64) []byte {
	b := systemKey(table)
	for _, id := range ids {
		b = keys.AppendOrdered(b, id)
	}
	return b
}

// ClusterKey returns the key of the cluster record.
func ClusterKey() []byte { return systemKey(tableCluster) }

// CountersKey returns the key of the Counters record, which holds the next unused IDs.
func CountersKey() []byte { return systemKey(tableCounters) }

// NodeKey returns the key of a node's record.
func NodeKey(n base.NodeID) []byte { return orderedID(tableNode, uint64(n)) }

// NodesSpan returns the span of all node records.
func NodesSpan() base.Span { return tableSpan(tableNode) }

// KeyspaceKey returns the key of a keyspace's record.
func KeyspaceKey(name string) []byte { return systemKey(tableKeyspace + name) }

// KeyspacesSpan returns the span of all keyspace records.
func KeyspacesSpan() base.Span { return tableSpan(tableKeyspace) }

// GCThresholdKey returns the key of a keyspace's GC threshold record.
func GCThresholdKey(ks base.KeyspaceID) []byte { return orderedID(tableGCThreshold, uint64(ks)) }

// TopicKey returns the key of a topic's record.
func TopicKey(name string) []byte { return systemKey(tableTopic + name) }

// TopicsSpan returns the span of all topic records.
func TopicsSpan() base.Span { return tableSpan(tableTopic) }

// GroupKey returns the key of a group's record.
func GroupKey(t base.TopicID, name string) []byte {
	return append(orderedID(tableGroup, uint64(t)), name...)
}

// GroupsSpan returns the span of a topic's group records.
func GroupsSpan(t base.TopicID) base.Span {
	start := orderedID(tableGroup, uint64(t))
	return base.Span{Start: start, End: base.PrefixEnd(start)}
}

// AllGroupsSpan returns the span of the group records of all topics.
func AllGroupsSpan() base.Span { return tableSpan(tableGroup) }

// RangeKey returns the key of a range's record.
func RangeKey(s base.Span) []byte { return append(systemKey(tableRange), s.End...) }

// RangesSpan returns the span of all range records.
func RangesSpan() base.Span { return tableSpan(tableRange) }

// RangesAfter returns a span of catalogue keys. The span holds the records of all ranges that end
// after the given key. If a range contains that key, its record comes first.
func RangesAfter(key []byte) base.Span {
	s := tableSpan(tableRange)
	s.Start = append(append(s.Start, key...), 0)
	return s
}

// Span returns the logical span of a topic's partitions.
func (t *Topic) Span() base.Span { return keys.PartitionSpan(t.ID, 0, base.Partition(t.Partitions)) }

// Limit sets the limits of a topic. If they differ from the current limits, it increments their
// version number and marks them as not yet sent to the topic's ranges.
func (t *Topic) Limit(p base.TopicPolicy) {
	if p.Version = t.Limits.Version; p != t.Limits {
		p.Version++
		t.Limits = p
		if t.Known == LimitsKnown {
			t.Known = LimitsOutdated
		}
	}
}

// Enforced returns the topic's limits in the form that its ranges store. The result is t.Limits
// with the number of partitions filled in.
func (t *Topic) Enforced() base.TopicPolicy {
	p := t.Limits
	p.Partitions = t.Partitions
	return p
}

// RangesOf returns the span of catalogue keys that holds the range records for the span `whole`.
// That span must begin and end at range boundaries.
func RangesOf(whole base.Span) base.Span {
	return base.Span{Start: RangesAfter(whole.Start).Start, End: append(RangeKey(whole), 0)}
}

// DroppedKey returns the key of the record of a dropped range.
func DroppedKey(r base.RangeID) []byte { return orderedID(tableDropped, uint64(r)) }

// DroppedSpan returns the span of all records of dropped ranges.
func DroppedSpan() base.Span { return tableSpan(tableDropped) }

// MoveKey returns the key of a range's Move record.
func MoveKey(r base.RangeID) []byte { return orderedID(tableMove, uint64(r)) }

// SettingKey returns the key of the record of a setting.
func SettingKey(name string) []byte { return systemKey(tableSetting + name) }

// AccessSpan returns the span of all access control records.
func AccessSpan() base.Span { return tableSpan(prefixAccess) }

// RulesKey returns the key of the rbac.Rules record, which specifies whether access control is
// enabled.
func RulesKey() []byte { return systemKey(tableRules) }

// UserKey returns the key of a user's record.
func UserKey(name string) []byte { return systemKey(tableUser + name) }

// RoleKey returns the key of a role's record.
func RoleKey(name string) []byte { return systemKey(tableRole + name) }

// TokenKey returns the key of a token's record.
func TokenKey(name string) []byte { return systemKey(tableToken + name) }

// DrainKey returns the key of a node's Drain record.
func DrainKey(n base.NodeID) []byte { return orderedID(tableDrain, uint64(n)) }

// DeletionKey returns the key of the Deletion record of a topic or keyspace.
func DeletionKey(d Deletion) []byte {
	return orderedID(tableDeletion, uint64(d.Keyspace), uint64(d.Topic))
}
