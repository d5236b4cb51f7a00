package etcd

import (
	"context"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// Keys reads and writes keys. All keys and spans are logical. Arguments belong to Keys after
// the call, and results belong to the caller. All errors are faults.
type Keys interface {
	// Keyspace returns the id of a keyspace by name. An empty name means the default one.
	Keyspace(ctx context.Context, name string) (base.KeyspaceID, error)

	// Range does one or more reads at one timestamp, in order, and returns that timestamp as
	// the revision. All reads are of kind mvcc.OpRange. A span whose end is not above its start
	// contains no key.
	//
	// If at is 0, the reads are linearizable and use a fresh timestamp; if local is set, they
	// use the timestamp up to which the answering replica has applied. If at is not 0, the
	// reads are exact at that timestamp, and local changes nothing about that.
	//
	// A read with its own Range.At is exact at that timestamp. If at is 0 and the oracle has
	// not issued a Range.At, Range fails with FutureRevision (K5). If at is not 0, every
	// Range.At must be at or below it.
	Range(
		ctx context.Context, reads []mvcc.Op, at base.Timestamp, local bool,
	) (results []mvcc.RangeResult, revision base.Timestamp, err error)

	// Txn evaluates txn in one log entry and returns its commit timestamp. It fails with
	// NotFound if a put should keep the value or lease of a key that does not exist.
	Txn(
		ctx context.Context, by base.RequestAttempt, txn *mvcc.Txn,
	) (result *mvcc.TxnResult, revision base.Timestamp, err error)

	// Compact raises a keyspace's horizon of history to at. It returns once every range has
	// applied that (K8). The revision is at or above at, and the oracle has issued it. Compact
	// fails with Compacted if the horizon is that high already.
	Compact(ctx context.Context, ks base.KeyspaceID, at base.Timestamp) (revision base.Timestamp, err error)
}

// Access has the records that say who may do what. All errors are faults, or those of the caller's
// functions.
type Access interface {
	// LogInForAnHour returns a token that proves a user for an hour, if the password is his.
	LogInForAnHour(ctx context.Context, user, password string) (string, error)
	// HashPassword returns what a user's record has of a password.
	HashPassword(ctx context.Context, password string) ([]byte, error)
	// Access returns all records.
	Access(ctx context.Context) (*rbac.Snapshot, error)
	// ChangeAccess changes records. f adds the changes to what is there. It is called again if
	// somebody else was quicker. The result says which nodes do not go by the change yet.
	ChangeAccess(ctx context.Context, f func(*rbac.Snapshot, *wire.ChangeAccess) error) (pending string, err error)
}

// Node describes this node and its cluster. Every request calls ClusterID, NodeID and Term.
type Node interface {
	ClusterID() base.ClusterID
	NodeID() base.NodeID
	Term() uint64 // of the default keyspace's range, as far as this node knows
	Status(ctx context.Context) (Status, error)
	// Members returns the nodes of the cluster, by id. If linearizable is false, it returns the
	// nodes that this node knows.
	Members(ctx context.Context, linearizable bool) ([]base.NodeDescriptor, error)
}

// Status describes this node and the default keyspace's range, as far as the node knows.
type Status struct {
	Version  string         // of Almanac
	Leader   base.NodeID    // of the range; 0 if unknown
	Commit   base.LogMark   // of the range
	Applied  uint64         // log index that the range has applied
	Revision base.Timestamp // last stamp applied in the range
	Bytes    int64          // size of the state store on disk
	Live     int64          // size of its current versions; 0 if unknown
	Quota    int64          // limit for the state store in bytes; 0 means none
	DiskFull bool           // the node refuses writes
	AlsoFull []base.NodeID  // other nodes that refuse writes, as far as this one can find out
}
