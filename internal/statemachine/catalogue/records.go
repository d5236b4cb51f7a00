// Package catalogue defines the records of the system range: the cluster, its nodes, keyspaces,
// topics, groups and ranges, with their keys and their encoding. Placement changes them, and
// routers and gateways read them. The package does not know how that happens.
package catalogue

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Records are ordinary keys of the system keyspace: a table's name, a slash,
// the record's own key. Table says how values are encoded.
const (
	tableCluster     = "cluster"   // the one Cluster record
	tableCounters    = "counters"  // the one Counters record
	tableNode        = "node/"     // by node id
	tableKeyspace    = "keyspace/" // by name
	tableGCThreshold = "horizon/"  // by keyspace id
	tableTopic       = "topic/"    // by name
	tableGroup       = "group/"    // by topic id, then name
	tableRange       = "range/"    // by the span's end, so that a seek finds a key's range
	tableDropped     = "dropped/"  // by range id, until all its replicas are destroyed
	tableMove        = "move/"     // by range id, until it is done or cannot be done
	tableSetting     = "setting/"  // by name
	tableDrain       = "drain/"    // by node id, until the drain is taken back or the node is removed
	tableDeletion    = "deletion/" // by keyspace id, then topic id, until the deletion is done

	// Who may do what. The prefix stands before all four tables.
	prefixAccess = "access/"
	tableRules   = prefixAccess + "rules"  // the one access.Rules record
	tableUser    = prefixAccess + "user/"  // by name
	tableRole    = prefixAccess + "role/"  // by name
	tableToken   = prefixAccess + "token/" // by name
)

// Cluster is the record that says the cluster was formed.
type Cluster struct {
	ID base.ClusterID
}

// Node is a member of the cluster.
type Node struct {
	base.NodeDescriptor
	Locality base.Locality
	Level    uint32 // the highest feature level that it supports (K10); 0 until it has reported
}

// Counters hand out identifiers; each is the next one free.
type Counters struct {
	Node  base.NodeID
	Range base.RangeID
	Topic base.TopicID
	Group base.GroupID
}

// Keyspace is a keyspace's policy. Its id is that of its first range, so it is never used again.
type Keyspace struct {
	ID       base.KeyspaceID
	Name     string
	Protocol base.Protocol
	Replicas int // 0: the default target
	// SplitBytes is the size above which a range splits by itself; 0: never.
	SplitBytes uint64
	Domains
	History History
	// SinceMS is from when on the history is complete, in ms since 1970, if it was shorter before;
	// 0: it always was.
	SinceMS int64
}

// Domains is the part of a policy that says where replicas are, by labels of localities. An empty
// label means anywhere.
type Domains struct {
	In        string // all replicas are on nodes with this label
	LeadersIn string // those on nodes with this label lead if they can
}

// GCThreshold is the history horizon that every range of a keyspace has reached (K8). Routers write
// it.
type GCThreshold struct{ At base.Timestamp }

// Topic is a topic's policy.
type Topic struct {
	ID         base.TopicID
	Name       string
	Partitions uint32
	Replicas   int // as asked for; 0: the default target
	Protocol   base.Protocol
	Domains
	Limits base.TopicPolicy // which its ranges enforce
	Known  Knowledge        // of its ranges, about the limits
}

// Knowledge says what all ranges of a topic know of its limits. On disk; never renumber.
type Knowledge uint8

// Knowledge of limits.
const (
	LimitsKnown    Knowledge = 0
	LimitsUnknown  Knowledge = 1 // the topic is new, and some ranges may know no limits
	LimitsOutdated Knowledge = 2 // some ranges may know earlier ones only
)

// Group is a consumer group of a topic.
type Group struct {
	ID      base.GroupID
	Topic   base.TopicID
	Name    string
	Start   timeline.Start
	Policy  timeline.Policy // with a value in each field
	Ready   bool            // every partition has its cursor and its policy
	Deleted bool            // partitions are about to forget it, and then this record goes too
}

// Drain is a user's order that a node gives away what it has.
type Drain struct {
	Node base.NodeID
	// OnlyLeaders says that the node keeps its replicas, and that others lead their ranges.
	OnlyLeaders bool
}

// Deletion is a user's order that a topic or a keyspace goes. The other id is 0.
type Deletion struct {
	Keyspace base.KeyspaceID
	Topic    base.TopicID
}

// Move is a user's order that another node has a replica of a range, or leads it.
type Move struct {
	Range base.RangeID
	From  base.NodeID // loses its replica; 0: no node does
	To    base.NodeID
	// Position is where in its chain the replica on To belongs once it has all data, 1 for the
	// head. 0: a replica moves, or the leadership.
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

// CountersKey returns the key of the counters.
func CountersKey() []byte { return systemKey(tableCounters) }

// NodeKey returns the key of a node's record.
func NodeKey(n base.NodeID) []byte { return orderedID(tableNode, uint64(n)) }

// NodesSpan returns the span of all node records.
func NodesSpan() base.Span { return tableSpan(tableNode) }

// KeyspaceKey returns the key of a keyspace's record.
func KeyspaceKey(name string) []byte { return systemKey(tableKeyspace + name) }

// KeyspacesSpan returns the span of all keyspace records.
func KeyspacesSpan() base.Span { return tableSpan(tableKeyspace) }

// GCThresholdKey returns the key of a keyspace's horizon.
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

// RangesAfter returns the span of the range records whose span ends after key: the
// first of them is the one that may hold key.
func RangesAfter(key []byte) base.Span {
	s := tableSpan(tableRange)
	s.Start = append(append(s.Start, key...), 0)
	return s
}

// Span returns the logical span of a topic's partitions.
func (t *Topic) Span() base.Span { return keys.PartitionSpan(t.ID, 0, base.Partition(t.Partitions)) }

// Limit changes the limits of a topic, which its ranges have to learn then.
func (t *Topic) Limit(p base.TopicPolicy) {
	if p.Version = t.Limits.Version; p != t.Limits {
		p.Version++
		t.Limits = p
		if t.Known == LimitsKnown {
			t.Known = LimitsOutdated
		}
	}
}

// Enforced returns the limits as the topic's ranges have them.
func (t *Topic) Enforced() base.TopicPolicy {
	p := t.Limits
	p.Partitions = t.Partitions
	return p
}

// RangesOf returns the span of the records of the ranges that share a span. It begins and ends
// where ranges do.
func RangesOf(whole base.Span) base.Span {
	return base.Span{Start: RangesAfter(whole.Start).Start, End: append(RangeKey(whole), 0)}
}

// DroppedKey returns the key of the record that a range was dropped.
func DroppedKey(r base.RangeID) []byte { return orderedID(tableDropped, uint64(r)) }

// DroppedSpan returns the span of all records of dropped ranges.
func DroppedSpan() base.Span { return tableSpan(tableDropped) }

// MoveKey returns the key of the record that a range moves.
func MoveKey(r base.RangeID) []byte { return orderedID(tableMove, uint64(r)) }

// SettingKey returns the key of the record of a setting.
func SettingKey(name string) []byte { return systemKey(tableSetting + name) }

// AccessSpan returns the span of all records that say who may do what.
func AccessSpan() base.Span { return tableSpan(prefixAccess) }

// RulesKey returns the key of the record that says whether rights are looked at.
func RulesKey() []byte { return systemKey(tableRules) }

// UserKey returns the key of a user's record.
func UserKey(name string) []byte { return systemKey(tableUser + name) }

// RoleKey returns the key of a role's record.
func RoleKey(name string) []byte { return systemKey(tableRole + name) }

// TokenKey returns the key of a token's record.
func TokenKey(name string) []byte { return systemKey(tableToken + name) }

// DrainKey returns the key of the record that a node is drained.
func DrainKey(n base.NodeID) []byte { return orderedID(tableDrain, uint64(n)) }

// DeletionKey returns the key of the record that a topic or a keyspace is being deleted.
func DeletionKey(d Deletion) []byte {
	return orderedID(tableDeletion, uint64(d.Keyspace), uint64(d.Topic))
}
