// Package diagnosis detects problems in a cluster. It collects reports from the placement service
// and from all nodes. From those reports, it derives the problems and statistics that `almanac
// cluster status` and the dashboard show. The package changes nothing in the cluster.
package diagnosis

import (
	"context"
	"runtime"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/upgrade"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Inspector inspects the cluster from one node. Set its fields before the first call. It is safe
// for concurrent use.
type Inspector struct {
	Cluster   base.ClusterID
	Node      Node
	Catalogue Catalogue
	Topics    Topics
	Groups    Groups
	Timeline  Timeline
	Backups   Backups
	Upgrades  Upgrades
	Now       func() time.Time
	// Stopping is a context that is cancelled when the node shuts down. It is used for work that
	// several callers share, such as the data collection for Inspector.Overview.
	Stopping context.Context
	// CountsWait is how long Overview waits for event counts. Zero selects the default.
	CountsWait time.Duration

	overviews overviewCache
}

// Node describes this node and queries the others. It is safe for concurrent use.
type Node interface {
	// Status describes this node's process.
	Status() NodeStatus
	// OracleNode returns the node that runs the timestamp oracle, which is the leader of the system
	// range. It returns 0 if the leader is unknown.
	OracleNode() base.NodeID
	// OracleTime returns a lower bound on the timestamp oracle's current time, in Unix
	// milliseconds. It returns 0 if this node has not learned the oracle's time yet.
	OracleTime() int64
	// Stats returns the recent activity of the given node, which may be the local node.
	Stats(context.Context, base.NodeID) (*wire.Stats, error)
	// Problems returns the problems that a node has detected locally.
	Problems(context.Context, base.NodeID) ([]string, error)
	// Verify starts or polls the verification of a node's files.
	Verify(ctx context.Context, node base.NodeID, id uint64) (wire.Verification, error)
	// Locks returns the transaction locks in the ranges that a node leads.
	Locks(context.Context, base.NodeID, *wire.LocksRequest) (*wire.Locks, error)
	// Parts asks a node for the state of two-phase transactions in the ranges that it leads. The
	// result has one record per part, which is a transaction's set of writes in one range.
	Parts(context.Context, base.NodeID, *wire.PartsRequest) (*wire.Parts, error)
}

// Catalogue gives access to the system range, which stores the cluster's metadata.
type Catalogue interface {
	RangeAt(ctx context.Context, key []byte) (base.RangeDescriptor, error)
	CallPlacement(ctx context.Context, req *wire.PlacementRequest) (*wire.PlacementReply, error)
	FreshTimestamp(ctx context.Context) (base.Timestamp, error)
}

// Topics is the interface through which the Inspector lists the cluster's topics.
type Topics interface {
	Topics(ctx context.Context) ([]catalogue.Topic, error)
}

// Groups reports the progress of consumer groups.
type Groups interface {
	Describe(ctx context.Context, topic, name string) (catalogue.Group, []events.Progress, error)
}

// Timeline counts and lists the events of a topic.
type Timeline interface {
	Count(ctx context.Context, topic string, c *timeline.Count) ([]timeline.Step, error)
	List(
		ctx context.Context, topic string, only *base.Partition, from events.Mark, l timeline.List,
		found func([]timeline.Listed, events.Mark) error,
	) error
}

// Backups reports the timestamp of the last successful backup, which is 0 if there is none.
type Backups interface {
	// AwaitsRestore reports whether the cluster rejects applications until a restore has ended.
	AwaitsRestore(ctx context.Context) bool
	LastSuccess(ctx context.Context) (base.Timestamp, error)
}

// Upgrades reports the state of the upgrade to this release.
type Upgrades interface {
	State(ctx context.Context) (upgrade.State, error)
}

// upgradeState returns the state of the upgrade as an API message, or nil if it is unknown.
func (s *Inspector) upgradeState(ctx context.Context) *almanacv1.Upgrade {
	state, err := s.Upgrades.State(ctx)
	if err != nil {
		return nil
	}
	u := &almanacv1.Upgrade{State: string(state.Stage), FinalizeAtMs: state.DueMS}
	for _, id := range state.OldNodes {
		u.OldNodeIds = append(u.OldNodeIds, uint64(id))
	}
	return u
}

// NodeStatus describes the process of a node. Unknown values are zero.
type NodeStatus struct {
	ID        base.NodeID
	Version   string // version of the node's binary
	Uptime    time.Duration
	RSSBytes  uint64 // resident memory
	HeapBytes uint64 // heap in use
	DiskBytes uint64 // size of the stores in the data directory
	// Recovered counts the transactions that this node has finished because their coordinator was
	// unresponsive.
	Recovered uint64
	// System is this node's cached descriptor of the system range. Nodes is its cached list of the
	// cluster's nodes.
	System base.RangeDescriptor
	Nodes  []base.NodeDescriptor
}

// StatusOf returns the status of n as an API message. If n is nil, the message has only the
// goroutine count.
func StatusOf(n Node) *almanacv1.NodeStatus {
	if n == nil {
		return &almanacv1.NodeStatus{Goroutines: uint32(runtime.NumGoroutine())}
	}
	st := n.Status()
	return &almanacv1.NodeStatus{
		NodeId: uint64(st.ID), Version: st.Version, UptimeMs: int64(st.Uptime / time.Millisecond),
		RssBytes: st.RSSBytes, HeapBytes: st.HeapBytes, DiskBytes: st.DiskBytes,
		Goroutines: uint32(runtime.NumGoroutine()), Recoveries: st.Recovered,
	}
}
