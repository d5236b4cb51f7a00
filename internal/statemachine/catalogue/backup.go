package catalogue

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// LastBackupSpan returns the span of the record that holds the timestamp of the latest successful
// backup. Gateways write it, and the placement service never reads it.
func LastBackupSpan() base.Span { return base.PointSpan(systemKey("last-backup")) }

// EncodeLastBackup encodes that record. The encodings sort like the timestamps, so a transaction
// can compare them.
func EncodeLastBackup(at base.Timestamp) []byte {
	return binary.BigEndian.AppendUint64(nil, uint64(at))
}

// DecodeLastBackup decodes that record.
func DecodeLastBackup(value []byte) (base.Timestamp, error) {
	if len(value) != 8 {
		return 0, fault.New(fault.Corrupt, "the record of the last backup has %d bytes instead of 8", len(value))
	}
	return base.Timestamp(binary.BigEndian.Uint64(value)), nil
}
