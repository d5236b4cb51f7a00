package catalogue

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// Bootstrap names the founding nodes of a cluster. Each of them keeps it, and can create the
// first ranges from it alone.
type Bootstrap struct {
	Cluster base.ClusterID        `json:"cluster"`
	Nodes   []base.NodeDescriptor `json:"nodes"` // by node id, from 1
}

// Check says whether a cluster can be formed with b; it may come from the network.
func (b *Bootstrap) Check() error {
	valid := !b.Cluster.IsZero() && len(b.Nodes) > 0
	for i, n := range b.Nodes {
		valid = valid && n.Node == base.NodeID(i+1) && n.Peer != ""
	}
	if !valid {
		return fault.New(fault.Invalid,
			"what a cluster is to be formed with names no cluster, or its nodes are not numbered from 1").
			WithRemedy("run the same release on all nodes")
	}
	return nil
}

// DefaultReplicas is the number of replicas that a policy without a number aims at: 1
// below three nodes, 3 from three on (R6).
func DefaultReplicas(nodes int) int {
	if nodes < 3 {
		return 1
	}
	return 3
}

// Ranges returns the first ranges: the system range, and one for the default keyspace,
// led by different nodes where there are several.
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

// Record is a record of any table, as it stands in the system range.
type Record struct{ Key, Value []byte }

// Records returns the first records of the catalogue. That of the cluster comes first.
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

// System returns the system range as the cluster was founded with it.
func (b *Bootstrap) System() base.RangeDescriptor { return b.Ranges()[0] }

// Pick returns n nodes, going round from the first-th.
func Pick(nodes []base.NodeID, first, n int) []base.NodeID {
	picked := make([]base.NodeID, n)
	for i := range picked {
		picked[i] = nodes[(first+i)%len(nodes)]
	}
	return picked
}

// NewRange returns the descriptor of a new range that raft replicates on the nodes.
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
