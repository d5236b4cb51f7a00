package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// What tests read of a timeline, and the product does not.

// readStats returns a partition's running numbers; ok is false while the partition has
// never held an event.
func readStats(r storage.Reader, p base.PartitionID) (s Stats, ok bool, err error) {
	return newPartition(p).readMeta(r)
}

// listGroups calls fn with every group of a partition, by rising id.
func listGroups(r storage.Reader, p base.PartitionID, fn func(Group) bool) (err error) {
	return newPartition(p).groups(r, func(g Group) error {
		fn(g)
		return nil
	})
}

// listPartitions returns the partitions in a logical span that have ever held an event, in
// key order.
func listPartitions(r storage.Reader, span base.Span) (ids []base.PartitionID, err error) {
	it, err := r.NewIter(keys.FamilySpan(keys.FamilyPartition, span))
	if err != nil {
		return nil, err
	}
	defer closeInto(&err, it)
	for ok := it.First(); ok; ok = it.Next() {
		_, logical, _, err := keys.Decode(it.Key())
		if err != nil {
			return nil, fault.Wrap(fault.Corrupt, err, "a partition's key does not parse")
		}
		id, err := keys.DecodePartition(logical)
		if err != nil {
			return nil, fault.Wrap(fault.Corrupt, err, "a partition's key does not parse")
		}
		ids = append(ids, id)
	}
	return ids, it.Error()
}
