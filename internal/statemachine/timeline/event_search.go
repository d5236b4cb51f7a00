package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// IDQuery asks for the jobs that have some message IDs, under any ordering key. It requires
// KeyedIDLevel.
type IDQuery struct {
	IDs   []string
	Limit int // the maximum number of matches for each ID
	// OnlyKeyless asks only for the jobs without a key, which is a cheaper lookup.
	OnlyKeyless bool
}

// IDMatch is a job that an IDQuery has found.
type IDMatch struct {
	Index     int // in IDQuery.IDs
	Partition base.Partition
	KeyDigest uint64
	Position  base.Position
	Cancelled bool
}

// SearchIDs answers a query for the partitions [from, to).
func SearchIDs(
	r storage.Reader, topic base.TopicID, from, to base.Partition, clockMS int64, q *IDQuery,
) ([]IDMatch, error) {
	var found []IDMatch
	for i, id := range q.IDs {
		left := q.Limit
		for p := from; p < to && left > 0; p++ {
			matches, err := q.find(r, base.PartitionID{Topic: topic, Partition: p}, clockMS, id, left)
			if err != nil {
				return nil, err
			}
			for _, m := range matches {
				found = append(found, IDMatch{
					Index: i, Partition: p, KeyDigest: m.KeyDigest, Position: m.At, Cancelled: m.Cancelled,
				})
			}
			left -= len(matches)
		}
	}
	return found, nil
}

func (q *IDQuery) find(r storage.Reader, p base.PartitionID, clockMS int64, id string, limit int) ([]Match, error) {
	if !q.OnlyKeyless {
		return FindByID(r, p, clockMS, id, limit)
	}
	m, err := newPartition(p).match(r, clockMS, Ref{MessageID: id})
	if err != nil || m == nil {
		return nil, err
	}
	return []Match{*m}, nil
}
