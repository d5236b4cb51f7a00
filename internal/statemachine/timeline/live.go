package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// LiveBytes returns the total encoded size of the events in the partitions of span. It reads only
// the meta record of each partition.
func LiveBytes(r storage.Reader, span base.Span) (n uint64, err error) {
	it, err := r.NewIter(keys.FamilySpan(keys.FamilyPartition, span))
	if err != nil {
		return 0, err
	}
	defer closeInto(&err, it)
	for ok := it.First(); ok; ok = it.Next() {
		value, err := it.Value()
		if err != nil {
			return 0, err
		}
		meta, err := decodeMeta(base.PartitionID{}, value)
		if err != nil {
			return 0, err
		}
		n += meta.Bytes
	}
	return n, it.Error()
}
