package client

import (
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// ReadOption says which state a read returns, from which node, or asks how it was served. Without
// options a read is linearizable.
type ReadOption struct {
	consistency almanacv1.Consistency
	revision    uint64
	snapshot    bool  // revision is the snapshot of a transaction
	staleness   int64 // in milliseconds
	behind      uint32
	from        ReadSource
	info        *ReadInfo
}

// At reads the exact state at a revision.
func At(revision uint64) ReadOption {
	return ReadOption{consistency: almanacv1.Consistency_CONSISTENCY_AT, revision: revision}
}

// atSnapshot reads at the snapshot of a transaction. The read conflicts if its keyspace is newer.
func atSnapshot(revision uint64) ReadOption {
	o := At(revision)
	o.snapshot = true
	return o
}

// Bounded reads a state that was the newest at most d before the read came; d is 1 ms to 1 h. Many
// such reads cost less than linearizable ones.
func Bounded(d time.Duration) ReadOption {
	return ReadOption{consistency: almanacv1.Consistency_CONSISTENCY_BOUNDED, staleness: d.Milliseconds()}
}

// Versions reads a state that may lack up to n writes of the keys that are still under way; n is 1
// to 1,000. In a range that replicates by raft, the read is linearizable.
func Versions(n uint32) ReadOption {
	return ReadOption{consistency: almanacv1.Consistency_CONSISTENCY_VERSIONS, behind: n}
}

// Local reads the state that the nearest replica has applied, which may be old.
func Local() ReadOption {
	return ReadOption{consistency: almanacv1.Consistency_CONSISTENCY_LOCAL}
}

// ReadSource is a node that serves a read: Auto, Leader or one of Node.
type ReadSource uint64

const (
	// Auto spreads reads over the nodes that can serve them by themselves, if the range is a chain.
	// It prefers near and idle ones. It is the default.
	Auto ReadSource = 0
	// Leader is the node that leads the range, or the head of its chain, as far as the client
	// knows.
	Leader ReadSource = 1<<64 - 1
)

// Node is the node with an id. A read from it fails if it has no replica that serves reads.
func Node(id uint64) ReadSource { return ReadSource(id) }

// ReadFrom says whose replica serves a read.
func ReadFrom(s ReadSource) ReadOption { return ReadOption{from: s} }

// node returns the id of the node that must serve the read; 0: any may.
func (s ReadSource) node() uint64 {
	if s == Leader {
		return 0
	}
	return uint64(s)
}

// ReadInfo says how a read was served.
type ReadInfo struct {
	Node uint64 // whose replica served it; 0: several, because several ranges hold the keys
	// Path says whom that replica asked: "clean" and "local" nobody, because it knew of all writes
	// or an old state was allowed; "tail" the tail of its chain; "orderer" the leader of the range
	// or the head of its chain.
	Path string
	// Staleness says that the state was the newest at most so long ago, in steps of 1 ms; negative:
	// the node can't tell.
	Staleness time.Duration
	Behind    uint32 // number of writes of the keys that the node knew of and that the answer lacks
	Epoch     uint64 // of the range's replicas; 0: of several ranges
}

// Explain fills in info once the read has succeeded.
func Explain(info *ReadInfo) ReadOption { return ReadOption{info: info} }

// mergeReadOptions joins options. Of several that say the same thing, the last one counts.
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

// source returns where to send the read. One at a revision needs the leader's word in any case.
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
