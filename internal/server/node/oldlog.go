package node

import (
	"errors"
	"os"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/journal"
	"github.com/almanacdb/almanac/internal/disk/pebbleengine"
)

// upgradeLog converts the log store of an earlier release to the current format.
func (s *stores) upgradeLog() error {
	if !s.dir.HasOldLog() {
		return s.dir.Upgrade()
	}
	used, err := s.journalInUse()
	if err != nil {
		return err
	}
	if !used {
		return s.convertLog()
	}
	s.logger.Warn("the data directory contains a log store of an earlier release, which is not used", "directory",
		s.dir.OldLog(),
		"remedy", "remove it once `almanac cluster status` reports no problems")
	return nil
}

// journalInUse reports whether the journal holds any record. The journal is the log store in the
// current format, so if it has records, the old log store is obsolete.
//
// The journal's existence alone proves nothing. The release with data format 9 created an empty
// journal if the old log store was not mounted.
func (s *stores) journalInUse() (bool, error) {
	if _, err := os.Stat(s.dir.Log()); errors.Is(err, os.ErrNotExist) {
		return false, nil
	}
	if err := s.dir.Upgrade(); err != nil {
		return false, err
	}
	j, err := journal.Open(s.dir.Log(), s.journalOptions())
	if err != nil {
		return false, err
	}
	found := errors.New("the journal contains at least one record")
	err = j.Scan(nil, nil, func(_, _ []byte) error { return found })
	if errors.Is(err, found) {
		return true, j.Close()
	}
	return false, errors.Join(err, j.Close())
}

// convertLog copies the log store of a format 8 data directory into the current log store, the
// journal. If the copy is interrupted, the node repeats it from the beginning at its next start.
func (s *stores) convertLog() error {
	old, fresh, began := s.dir.OldLog(), s.dir.Log()+".new", time.Now()
	s.logger.Info("converting the log store to a new format; this needs free space equal to its current size",
		"directory", old)
	if err := os.RemoveAll(fresh); err != nil {
		return fault.Wrap(fault.Internal, err, "cannot remove the files left by an interrupted conversion")
	}
	from, err := pebbleengine.Open(old, pebbleengine.Options{WAL: true, Listener: s.options("log").Listener})
	if err != nil {
		return err
	}
	to, err := journal.Open(fresh, s.journalOptions())
	if err == nil {
		err = errors.Join(copyAll(from, to), to.Close())
	}
	if err := errors.Join(err, from.Close()); err != nil {
		// Remove the partial copy now. We cannot leave that to the next conversion, because if the
		// old store is corrupt, there will not be one.
		_ = os.RemoveAll(fresh)
		return fault.Wrap(fault.KindOf(err), err, "cannot convert the log store")
	}
	if err := s.dir.ReplaceLog(fresh); err != nil {
		return err
	}
	s.logger.Info("converted the log store", "took", time.Since(began).Round(time.Millisecond))
	return nil
}

// copyBytes is how many bytes copyAll writes to a batch before it commits the batch.
const copyBytes = 1 << 20

// copyAll copies every key from one store to another, and syncs the result.
func copyAll(from, to engine.KV) error {
	b, size := to.NewBatch(false), 0
	defer func() { _ = b.Close() }()
	err := from.Scan(nil, nil, func(key, value []byte) error {
		if size += len(value); size >= copyBytes {
			if err := b.Commit(false); err != nil {
				return err
			}
			b, size = to.NewBatch(false), 0
		}
		return b.Set(key, value)
	})
	if err != nil {
		return err
	}
	return b.Commit(true)
}
