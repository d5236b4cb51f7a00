package logstore

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// ProtocolEpoch describes a period during which a range uses one replication protocol. When a range
// changes its protocol, it starts a new protocol epoch with an empty log. A log therefore never
// mixes the entries of two protocols.
//
// The state store records the new protocol only when the first entry of the new log is applied, and
// a crash can lose that write. Until that write is durable, this record in the log store is the
// only source of the range's protocol and replicas.
type ProtocolEpoch struct {
	Protocol base.Protocol
	// Configuration lists the replicas at the start of the protocol epoch. Its field Epoch is a
	// version number of that list. A message with a lower Epoch was sent before the protocol
	// changed.
	replication.Configuration
}

func (x *ProtocolEpoch) append(b []byte) []byte {
	return x.Configuration.Append(append(b, byte(x.Protocol)))
}

func decodeProtocolEpoch(r base.RangeID, key, value []byte) (*ProtocolEpoch, error) {
	body, ok := verifyChecksum(key, value)
	if !ok {
		return nil, corrupt(r, "the protocol epoch record fails its checksum")
	}
	d := codec.NewReader(body)
	x := &ProtocolEpoch{Protocol: base.Protocol(d.Byte())}
	if x.Read(&d); d.End("a protocol epoch") != nil {
		return nil, corrupt(r, "the protocol epoch record is malformed")
	}
	return x, nil
}
