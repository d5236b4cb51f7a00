package logstore

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// ProtocolEpoch is the time in which one protocol keeps the logs of a range equal. A range that
// changes its protocol begins another life, and its log then has the entries of that one alone.
//
// The state store learns of a life with the first entry that is applied in it. Until then, and
// after a crash, only this record says by which protocol the range goes on, and with whom.
type ProtocolEpoch struct {
	Protocol base.Protocol
	// Configuration is that with which the life began. Messages of lower epochs belong to earlier
	// lives.
	replication.Configuration
}

func (x *ProtocolEpoch) append(b []byte) []byte {
	return x.Configuration.Append(append(b, byte(x.Protocol)))
}

func decodeProtocolEpoch(r base.RangeID, key, value []byte) (*ProtocolEpoch, error) {
	body, ok := verifyChecksum(key, value)
	if !ok {
		return nil, corrupt(r, "its life fails its checksum")
	}
	d := codec.NewReader(body)
	x := &ProtocolEpoch{Protocol: base.Protocol(d.Byte())}
	if x.Read(&d); d.End("a life") != nil {
		return nil, corrupt(r, "its life does not parse")
	}
	return x, nil
}
