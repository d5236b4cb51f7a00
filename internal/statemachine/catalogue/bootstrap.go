package catalogue

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// Bootstrap lists the founding nodes of a cluster. Each founding node stores a copy, which is all
// that the node needs to create the initial ranges.
type Bootstrap struct {
	Cluster base.ClusterID        `json:"cluster"`
	Nodes   []base.NodeDescriptor `json:"nodes"` // sorted by node ID; the first ID is 1
}

// Check returns an error if b does not describe a valid new cluster. The check is needed because b
// may have come from another node.
func (b *Bootstrap) Check() error {
	valid := !b.Cluster.IsZero() && len(b.Nodes) > 0
	for i, n := range b.Nodes {
		valid = valid && n.Node == base.NodeID(i+1) && n.Peer != ""
	}
	if !valid {
		return fault.New(fault.Invalid,
			"invalid bootstrap configuration: it must have a cluster ID and at least one node; the nodes must be "+
				"numbered from 1, and each must have a peer address").
			WithRemedy("run the same release on all nodes")
	}
	return nil
}

// DefaultReplicas returns the replication factor for a policy that specifies none: 1 in a cluster
// of fewer than three nodes, and otherwise 3 (R6).
func DefaultReplicas(nodes int) int {
	if nodes < 3 {
		return 1
	}
	return 3
}

// Ranges returns the cluster's two initial ranges: the system range and one range for the default
// keyspace. If the replication factor is above 1, their first leaders are on different nodes.
func (b *Bootstrap) Ranges() []base.RangeDescriptor {
	ids := make([]base.NodeID, len(b.Nodes))
	for i, n := range b.Nodes {
		ids[i] = n.Node
	}
	n := DefaultReplicas(len(ids))
	ranges := []base.RangeDescriptor{
		NewRange(base.SystemRange, keys.KeyspaceSpan(base.SystemKeyspace), base.SystemKeyspace, 0, Pick(ids[:n], 0, n)),
		NewRange(base.DefaultRange, keys.KeyspaceSpan(base.DefaultKeyspace), base.DefaultKeyspace, 0,
			Pick(ids[:n], 1, n)),
	}
	for i := range ranges {
		for j := range ranges[i].Replicas {
			r := &ranges[i].Replicas[j]
			r.Instance = b.Nodes[r.Node-1].Instance
		}
	}
	return ranges
}

// Record is an encoded record of any catalogue table, in the form in which the system range stores
// it.
type Record struct{ Key, Value []byte }

// Records returns the initial records of the catalogue, beginning with the Cluster record.
func (b *Bootstrap) Records() []Record {
	list := []Record{{ClusterKey(), ClusterTable.Encode(&Cluster{ID: b.Cluster})}}
	for _, k := range []Keyspace{
		{ID: base.SystemKeyspace, Name: "system"}, {ID: base.DefaultKeyspace, Name: "default"},
	} {
		k.Protocol = base.ProtocolRaft
		list = append(list, Record{KeyspaceKey(k.Name), KeyspaceTable.Encode(&k)})
	}
	next := Counters{Node: base.NodeID(len(b.Nodes) + 1), Range: base.DefaultRange + 1, Topic: 1, Group: 1}
	for _, n := range b.Nodes {
		list = append(list, Record{NodeKey(n.Node), NodeTable.Encode(&Node{NodeDescriptor: n})})
	}
	for _, d := range b.Ranges() {
		list = append(list, Record{RangeKey(d.Span), RangeTable.Encode(&d)})
	}
	return append(list, Record{CountersKey(), CounterTable.Encode(&next)})
}

// System returns the initial descriptor of the system range.
func (b *Bootstrap) System() base.RangeDescriptor { return b.Ranges()[0] }

// Pick returns n consecutive elements of `nodes`. It starts at the index `first`, and wraps around
// at the end.
func Pick(nodes []base.NodeID, first, n int) []base.NodeID {
	picked := make([]base.NodeID, n)
	for i := range picked {
		picked[i] = nodes[(first+i)%len(nodes)]
	}
	return picked
}

// NewRange returns the descriptor of a new range that is replicated by Raft on the given nodes.
func NewRange(
	id base.RangeID, span base.Span, ks base.KeyspaceID, t base.TopicID, nodes []base.NodeID,
) base.RangeDescriptor {
	d := base.RangeDescriptor{
		Range: id, Span: span, SpanEpoch: 1, ConfigEpoch: 1, Protocol: base.ProtocolRaft, Keyspace: ks, Topic: t,
		NextReplica: base.ReplicaID(len(nodes) + 1),
	}
	for i, n := range nodes {
		d.Replicas = append(d.Replicas,
			base.ReplicaDescriptor{Node: n, Replica: base.ReplicaID(i + 1), Role: base.RoleVoter})
	}
	return d
}
