package client

import (
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/transport"
)

// ReadOption configures a read. An option can select the consistency level, select the serving
// node, or request details of how the read was served. Without options, a read is linearizable.
type ReadOption struct {
	consistency almanacv1.Consistency
	revision    uint64
	snapshot    bool  // true if `revision` is a transaction's snapshot
	staleness   int64 // in milliseconds
	behind      uint32
	from        ReadSource
	info        *ReadInfo
}

// At makes a read return the exact state at the given revision.
func At(revision uint64) ReadOption {
	return ReadOption{consistency: almanacv1.Consistency_CONSISTENCY_AT, revision: revision}
}

// atSnapshot reads at the snapshot of a transaction. The read fails with a conflict if its keyspace
// was created after the snapshot.
func atSnapshot(revision uint64) ReadOption {
	o := At(revision)
	o.snapshot = true
	return o
}

// Bounded allows a read to return stale data. The data is at most d out of date, measured from when
// the server receives the read. The duration d must be between 1 ms and 1 h. If reads are frequent,
// bounded reads are cheaper than linearizable reads.
func Bounded(d time.Duration) ReadOption {
	return ReadOption{consistency: almanacv1.Consistency_CONSISTENCY_BOUNDED, staleness: d.Milliseconds()}
}

// Versions allows a read to miss up to n in-flight writes to the keys that it reads. n must be
// between 1 and 1,000. The option applies only to chain replication; in a Raft range, the read is
// linearizable.
func Versions(n uint32) ReadOption {
	return ReadOption{consistency: almanacv1.Consistency_CONSISTENCY_VERSIONS, behind: n}
}

// Local makes a read use the state of the nearest replica. That state may be stale.
func Local() ReadOption {
	return ReadOption{consistency: almanacv1.Consistency_CONSISTENCY_LOCAL}
}

// ReadSource selects the node that serves a read: Auto, Leader, or the result of [Node].
type ReadSource uint64

const (
	// Auto is the default. With chain replication, the client balances reads over the nodes that
	// can serve them without consulting the leader. It prefers nodes with low latency and load.
	Auto = ReadSource(transport.Auto)
	// Leader selects the range's Raft leader or the head of its chain, according to the client's
	// routing table.
	Leader = ReadSource(transport.Leader)
)

// Node selects the node with the given ID. The read fails if that node has no replica that serves
// reads.
func Node(id uint64) ReadSource { return ReadSource(id) }

// ReadFrom selects the node whose replica serves a read.
func ReadFrom(s ReadSource) ReadOption { return ReadOption{from: s} }

// node returns the ID of the node that must serve the read, or 0 if any node may.
func (s ReadSource) node() uint64 {
	if s == Leader {
		return 0
	}
	return uint64(s)
}

// ReadInfo describes how a read was served.
type ReadInfo struct {
	Node uint64 // the node that served the read; 0 if the keys span several ranges
	// Path tells which other replica, if any, the serving replica consulted. Its values are:
	//   - `clean`: none, because the serving replica already knew of all writes.
	//   - `local`: none, because the read allowed stale data.
	//   - `tail`: the tail of the chain.
	//   - `orderer`: the Raft leader, or the head of the chain.
	Path string
	// Staleness is an upper bound on the staleness of the result, with a resolution of 1 ms. It is
	// negative if the node cannot determine it.
	Staleness time.Duration
	Behind    uint32 // writes to the keys that the node knew of, but that the result omits
	Epoch     uint64 // version of the range's replica configuration; 0 if the keys span several ranges
}

// Explain asks the server for details of how it served a read. If the read succeeds, the client
// stores the details in *info.
func Explain(info *ReadInfo) ReadOption { return ReadOption{info: info} }

// mergeReadOptions combines options. If several set the same property, the last one wins.
func mergeReadOptions(options []ReadOption) (all ReadOption) {
	for i := range options {
		switch o := &options[i]; {
		case o.info != nil:
			all.info = o.info
		case o.from != 0:
			all.from = o.from
		case o.consistency != 0:
			all.consistency, all.revision, all.staleness, all.behind = o.consistency, o.revision, o.staleness, o.behind
			all.snapshot = o.snapshot
		}
	}
	return all
}

// source returns where to send the read. A read at a revision goes to the leader by default,
// because any other replica would have to consult the leader anyway.
func (o *ReadOption) source() ReadSource {
	if o.from == Auto && o.consistency == almanacv1.Consistency_CONSISTENCY_AT {
		return Leader
	}
	return o.from
}

func (o *ReadOption) explain(i *almanacv1.ReadInfo) {
	if o.info == nil {
		return
	}
	paths := map[almanacv1.ReadPath]string{
		almanacv1.ReadPath_READ_PATH_CLEAN: "clean", almanacv1.ReadPath_READ_PATH_TAIL: "tail",
		almanacv1.ReadPath_READ_PATH_ORDERER: "orderer", almanacv1.ReadPath_READ_PATH_LOCAL: "local",
	}
	*o.info = ReadInfo{
		Node: i.GetNodeId(), Path: paths[i.GetPath()], Staleness: time.Duration(i.GetStalenessMs()) * time.Millisecond,
		Behind: i.GetVersionsBehind(), Epoch: i.GetConfigEpoch(),
	}
}
