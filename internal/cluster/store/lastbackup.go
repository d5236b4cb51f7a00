package store

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// LastBackup returns the record of the cluster's latest successful backup, or zero if there is
// none. It reads only the local disk, so it knows the result only on the leader of the system
// range.
func (s *Store) LastBackup() (last catalogue.LastBackup, known bool) {
	if v := s.Replica(base.SystemRange); v == nil || !v.Serving {
		return last, false
	}
	snapshot := s.opts.Engine.NewSnapshot()
	defer snapshot.Close()
	found, err := mvcc.Range(snapshot, catalogue.LastBackupSpan(), mvcc.RangeOptions{}, nil)
	if err == nil && len(found.KVs) > 0 {
		last, err = catalogue.DecodeLastBackup(found.KVs[0].Value)
	}
	return last, err == nil
}
