package catalogue

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// LastBackup is the record of the latest successful backup. Gateways write it, and the placement
// service never reads it.
type LastBackup struct {
	At base.Timestamp
	// IntervalMS is the time between the backups of its series, or 0 if that is unknown. It must be
	// 0 in records from before feature level 7.
	IntervalMS uint64
}

// LastBackupSpan returns the span of that record.
func LastBackupSpan() base.Span { return base.PointSpan(systemKey("last-backup")) }

// EncodeLastBackup encodes that record. The encodings sort like the timestamps, so a transaction
// can compare them.
func EncodeLastBackup(last LastBackup) []byte {
	value := binary.BigEndian.AppendUint64(nil, uint64(last.At))
	if last.IntervalMS != 0 {
		value = binary.BigEndian.AppendUint64(value, last.IntervalMS)
	}
	return value
}

// DecodeLastBackup decodes that record.
func DecodeLastBackup(value []byte) (last LastBackup, err error) {
	if len(value) == 16 {
		last.IntervalMS = binary.BigEndian.Uint64(value[8:])
	}
	if len(value) != 8 && last.IntervalMS == 0 {
		return last, fault.New(fault.Corrupt, "the record of the last backup, of %d bytes, is invalid", len(value))
	}
	last.At = base.Timestamp(binary.BigEndian.Uint64(value))
	return last, nil
}
