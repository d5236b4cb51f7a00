package wire

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// SnapshotRequest asks another replica for a snapshot of the range. A replica sends it when it has
// neither state nor a log.
type SnapshotRequest struct {
	Replica  base.ReplicaID // the requesting replica
	Instance base.InstanceID
}

// Append implements Body.
func (x *SnapshotRequest) Append(b []byte) []byte {
	return binary.BigEndian.AppendUint64(binary.AppendUvarint(b, uint64(x.Replica)), uint64(x.Instance))
}

// Decode implements Body.
func (x *SnapshotRequest) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Replica, x.Instance = base.ReplicaID(d.Uvarint()), d.Instance()
	return d.End("SnapshotRequest")
}
