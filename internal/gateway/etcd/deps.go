package etcd

import (
	"context"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/leases"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/route/watch"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// Keys reads and writes keys. All keys and spans include the keyspace prefix. The methods take
// ownership of their arguments, and the caller owns the results. All errors are of type
// *fault.Error.
type Keys interface {
	router.RevisionResolver

	// KeyspaceSince returns the ID of the named keyspace, and the revision at which it got that
	// name.
	KeyspaceSince(ctx context.Context, name string) (base.KeyspaceID, base.Timestamp, error)

	// Range performs one or more reads in order, all at one timestamp, and returns that timestamp
	// as the revision. All reads are of kind mvcc.OpRange. A span is empty unless its end is above
	// its start.
	//
	// The arguments `at` and `local` select the timestamp:
	//   - If `at` is not 0, the reads see exactly the state at that timestamp, and `local` is
	//     ignored.
	//   - Otherwise, if `local` is set, the reads use the last timestamp that the serving replica
	//     has applied.
	//   - Otherwise, the reads use a fresh timestamp and are linearizable.
	//
	// An individual read can override the timestamp in its Range.At field. If `at` is not 0,
	// Range.At must not exceed `at`. If `at` is 0 and Range.At is newer than every timestamp that
	// the oracle has issued, Range fails with FutureRevision (K5).
	Range(
		ctx context.Context, reads []mvcc.Op, at base.Timestamp, local bool,
	) (results []mvcc.RangeResult, revision base.Timestamp, err error)

	// Txn evaluates txn in one log entry and returns its commit timestamp. It fails with NotFound
	// if a put sets IgnoreValue or IgnoreLease for a key that does not exist.
	Txn(
		ctx context.Context, by base.RequestAttempt, txn *mvcc.Txn,
	) (result *mvcc.TxnResult, revision base.Timestamp, err error)

	// EnsureRequestID generates an ID for a write, by which a read can find that write (K10).
	EnsureRequestID(ctx context.Context, id *base.RequestID) error

	// Compact raises a keyspace's GC threshold to the given timestamp, and waits until every range
	// has applied the new threshold (K8). It returns a revision from the timestamp oracle that is
	// at or above the threshold. It fails with Compacted if the threshold is already that high.
	Compact(ctx context.Context, ks base.KeyspaceID, at base.Timestamp) (revision base.Timestamp, err error)
}

// Watches serves the watches of the node.
type Watches interface {
	Prepare(ctx context.Context, r *watch.Request) error
	FreshTimestamp(ctx context.Context) (base.Timestamp, error)
	NewStream(wake func()) *watch.Stream
}

// Leases serves key leases. The type leases.Leases documents the methods.
type Leases interface {
	Grant(ctx context.Context, ks base.KeyspaceID, id, ttl int64, owner string) (leases.Granted, error)
	Renew(ks base.KeyspaceID, id int64, user string, done func(leases.Renewed, error))
	Revoke(ctx context.Context, ks base.KeyspaceID, id int64, user string) (base.Timestamp, error)
	Inspect(ctx context.Context, ks base.KeyspaceID, id int64, user string, withKeys bool) (leases.Info, error)
	List(ctx context.Context, ks base.KeyspaceID, user string) ([]int64, base.Timestamp, error)
}

// Access stores the access control records: users, roles and their permissions. Its methods return
// errors of type *fault.Error. An error from a caller's callback is returned unchanged.
type Access interface {
	// LogInForAnHour verifies a user's password and returns a token that is valid for one hour.
	LogInForAnHour(ctx context.Context, user, password string) (string, error)
	// HashPassword returns the password hash to store in a user's record.
	HashPassword(ctx context.Context, password string) ([]byte, error)
	// Access returns a snapshot of all access control records.
	Access(ctx context.Context) (*rbac.Snapshot, error)
	// ChangeAccess modifies the access control records. The callback f receives the current records
	// and fills in the changes to make. If a concurrent change commits first, f is called again.
	//
	// Some nodes might not enforce the new records yet when ChangeAccess returns. The string result
	// describes those nodes, and is empty if there are none.
	ChangeAccess(ctx context.Context, f func(*rbac.Snapshot, *wire.ChangeAccess) error) (pending string, err error)
}

// Node describes this node and its cluster. The server calls ClusterID, NodeID and Term for every
// request.
type Node interface {
	ClusterID() base.ClusterID
	NodeID() base.NodeID
	Term() uint64 // the latest known term of the default keyspace's range
	Status(ctx context.Context) (Status, error)
	// Members returns the nodes of the cluster, ordered by ID. If linearizable is false, it returns
	// this node's local view, which may be stale.
	Members(ctx context.Context, linearizable bool) ([]base.NodeDescriptor, error)
}

// Status is this node's view of itself and of the range that holds the default keyspace.
type Status struct {
	Version  string         // Almanac's version
	Leader   base.NodeID    // the range's leader; 0 if unknown
	Commit   base.LogMark   // the range's last committed log entry
	Applied  uint64         // log index that the range has applied
	Revision base.Timestamp // last timestamp applied in the range
	Bytes    int64          // size of the state store on disk
	Live     int64          // size of the current key versions; 0 if unknown
	Quota    int64          // limit for the state store in bytes; 0 means none
	DiskFull bool           // this node rejects writes because its disk is full
	AlsoFull []base.NodeID  // other nodes that are known to have a full disk
}
