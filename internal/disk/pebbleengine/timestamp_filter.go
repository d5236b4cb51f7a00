package pebbleengine

import (
	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// timestampProperty names the block property that holds the interval of the MVCC timestamps in a
// block or file. The name is stored on disk. Pebble never skips a file that lacks the property.
const timestampProperty = "almanac.timestamps"

func newTimestampCollector() pebble.BlockPropertyCollector {
	return sstable.NewBlockIntervalCollector(timestampProperty, timestampMapper{}, nil)
}

type timestampMapper struct{}

// MapPointKey implements sstable.IntervalMapper. A deletion has the same interval as the version
// that it deletes, so a filter that includes the version never skips the deletion.
func (timestampMapper) MapPointKey(key sstable.InternalKey, _ []byte) (sstable.BlockInterval, error) {
	const suffixBytes = 8
	k := key.UserKey
	if len(k) <= suffixBytes || keys.Family(k[0]) != keys.FamilyVersion {
		return sstable.BlockInterval{}, nil
	}
	at, err := keys.VersionTimestamp(k[len(k)-suffixBytes:])
	at = min(at, base.MaxTimestamp)
	return sstable.BlockInterval{Lower: uint64(at), Upper: uint64(at) + 1}, err
}

// MapRangeKeys implements sstable.IntervalMapper. The store has no range keys.
func (timestampMapper) MapRangeKeys(sstable.Span) (sstable.BlockInterval, error) {
	return sstable.BlockInterval{}, nil
}

// NewVersionIter implements storage.VersionFilter.
func (p *Pebble) NewVersionIter(lower, upper []byte, first, last base.Timestamp) (storage.Iterator, error) {
	return p.newFilteredIter(lower, upper,
		sstable.NewBlockIntervalFilter(timestampProperty, uint64(first), uint64(last)+1, nil))
}
