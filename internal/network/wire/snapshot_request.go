package wire

import (
	"github.com/almanacdb/almanac/internal/core/base"
)

// SnapshotRequest asks another replica for a snapshot of the range. A replica sends it when it has
// neither state nor a log.
type SnapshotRequest struct {
	Replica  base.ReplicaID // the requesting replica
	Instance base.InstanceID
}

// SnapshotKeepalive tells the receiver of a snapshot that its sender is only waiting for the rate
// limit or the network. ID is that of the SnapshotFile.
type SnapshotKeepalive struct{ ID uint64 }
