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
