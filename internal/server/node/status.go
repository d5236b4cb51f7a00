package node

import (
	"context"
	"fmt"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/gateway/diagnosis"
	"github.com/almanacdb/almanac/internal/gateway/etcd"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// status provides information about this node to the gRPC API.
type status struct{ *member }

// Status returns this node's current status.
func (s status) Status() diagnosis.NodeStatus {
	st := diagnosis.NodeStatus{
		ID:        s.store.Node(),
		Version:   s.node.opts.Version,
		Uptime:    time.Since(s.node.started),
		RSSBytes:  rssBytes(),
		HeapBytes: heapState().objects,
		System:    s.systemRange(),
		Nodes:     s.directory.Members(),
		Recovered: s.txns.Recovered(),
	}
	for _, v := range s.store.Replicas() {
		st.DiskBytes += s.store.Size(v.Descriptor.Range).Bytes
	}
	return st
}

// problems returns the problems that this node detects in its own state.
func (m *member) problems() []string {
	list := m.node.warnings(m.node.now())
	list = append(list, m.clockProblems()...)
	if damaged := m.store.Damaged(); len(damaged) > 0 {
		list = append(list, diagnosis.DamagedReplicas(m.store.Node(), damaged))
	}
	if problem := m.quarantineProblem(); problem != "" {
		list = append(list, problem)
	}
	if problem := m.rejectedPollsProblem(); problem != "" {
		list = append(list, problem)
	}
	if disk := m.store.DiskHealth(); disk.Slow() {
		list = append(list, fmt.Sprintf(
			"the disk of node %d is stalled or very slow: a write has waited for %.1f s; check or replace the disk",
			m.store.Node(), float64(disk.DelayMS)/1000))
	}
	for _, d := range m.relay.Detours() {
		if m.store.Node() < d.Peer { // both ends know the detour
			list = append(list, fmt.Sprintf(
				"the link between node %d and node %d is broken, so node %d relays their messages; check the network",
				m.store.Node(), d.Peer, d.Via))
		}
	}
	for _, v := range m.store.Replicas() {
		// Report a restore in progress only for the default keyspace. Other keyspaces are restored
		// under a temporary name, so no client depends on them yet.
		if v.Serving && v.Loading && v.Descriptor.Keyspace == base.DefaultKeyspace {
			return append(list,
				fmt.Sprintf("range %d of the keyspace default is unavailable because it is being restored: %s",
					v.Descriptor.Range, command.RestoringRemedy))
		}
	}
	return list
}

// Problems implements the gateway's Node.
func (s status) Problems(ctx context.Context, of base.NodeID) ([]string, error) {
	x := &wire.Problems{}
	err := s.callNode(ctx, of, wire.MethodProblems, nil, x)
	return x.Texts, err
}

// ClientAddress returns the address at which clients reach the given node.
func (s status) ClientAddress(id base.NodeID) string { return s.directory.Client(id) }

// OracleNode returns the node that leads the system range and therefore runs the timestamp oracle.
func (s status) OracleNode() base.NodeID {
	if v := s.store.Replica(base.SystemRange); v != nil {
		return v.Leader
	}
	return 0
}

// OracleTime returns the timestamp oracle's current time, in milliseconds.
func (s status) OracleTime() int64 { return s.store.Timestamps().OracleTime() }

// etcdStatus provides information about this node to the etcd gateway.
type etcdStatus struct{ *member }

// ClusterID implements etcd.Node.
func (s etcdStatus) ClusterID() base.ClusterID { return s.node.self.Identity().Bootstrap.Cluster }

// NodeID implements etcd.Node.
func (s etcdStatus) NodeID() base.NodeID { return s.store.Node() }

// firstReplica returns the local replica of the default keyspace's first range, or nil. That range
// has a fixed ID, unless it was lost and replaced.
func (s etcdStatus) firstReplica() *replica.Visible {
	if v := s.store.Replica(base.DefaultRange); v != nil {
		return v
	}
	return s.store.ReplicaOf(keys.KeyspaceSpan(base.DefaultKeyspace).Start)
}

// Term implements etcd.Node. It is the term of the last applied entry, because clients reject a
// term that falls, and the replica's current term can fall at a switch of protocols (C7).
func (s etcdStatus) Term() uint64 {
	if v := s.firstReplica(); v != nil {
		return v.Applied.Term
	}
	return 0
}

// Status implements etcd.Node.
func (s etcdStatus) Status(ctx context.Context) (etcd.Status, error) {
	st := etcd.Status{Version: s.node.opts.Version, AlsoFull: s.othersFull(ctx)}
	if v := s.firstReplica(); v != nil {
		st.Leader, st.Applied, st.Revision = v.Leader, v.Applied.Index, v.LastTimestamp
		st.Commit = base.LogMark{Index: v.Commit, Term: v.Applied.Term}
	} else {
		st.Leader, st.Revision = s.remoteLeader(ctx)
	}
	st.DiskFull = s.store.Disk().Scarce(base.DefaultRange) != nil
	for _, v := range s.store.Replicas() {
		if v.Descriptor.Keyspace == base.DefaultKeyspace {
			st.Bytes += int64(s.store.Size(v.Descriptor.Range).Bytes)
		}
	}
	st.Bytes = max(st.Bytes, 1) // must not be 0, because etcdctl divides by it
	st.Live = st.Bytes          // the engine reclaims space by itself, so no tool should defragment it
	return st, nil
}

// remoteLeader finds the leader of the first range with a read, and also returns that read's
// revision. Both are 0 if the read does not succeed within a second.
func (s etcdStatus) remoteLeader(ctx context.Context) (base.NodeID, base.Timestamp) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	first := base.PointSpan(keys.KeyspaceSpan(base.DefaultKeyspace).Start)
	reply, err := s.router.Read(ctx, wire.ReadRequest{Reads: []wire.Read{{Span: first}}})
	if rt, ok := s.router.CachedRoute(first.Start); ok && err == nil {
		return s.router.Leader(rt), reply.At
	}
	return 0, 0
}

// othersFull returns the other nodes whose disks are full, according to the placement service. If
// that service does not respond within a second, othersFull returns nil, so that this node can
// still report its own status.
func (s etcdStatus) othersFull(ctx context.Context) (full []base.NodeID) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	reply, err := s.router.CallPlacement(ctx, &wire.PlacementRequest{Reports: true})
	if err != nil {
		return nil
	}
	for _, r := range reply.Reports {
		if r.Alive && r.Node.Node != s.NodeID() && r.Heartbeat.Capacity.LowDisk() {
			full = append(full, r.Node.Node)
		}
	}
	return full
}

// Members implements etcd.Node.
func (s etcdStatus) Members(ctx context.Context, linearizable bool) ([]base.NodeDescriptor, error) {
	if !linearizable && len(s.node.self.Identity().Known) > 0 {
		return s.directory.Members(), nil
	}
	reply, err := s.router.CallPlacement(ctx, &wire.PlacementRequest{Reports: true})
	if err != nil {
		return nil, err
	}
	var list []base.NodeDescriptor
	for _, rep := range reply.Reports {
		list = append(list, rep.Node)
	}
	return list, nil
}
