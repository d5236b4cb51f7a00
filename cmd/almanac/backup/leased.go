package backup

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/archive"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// leasedKeys counts the keys in one chunk that had a key lease at the time of a point-in-time
// restore. Such a restore leaves them out, because leases have no history.
type leasedKeys struct {
	count int
	// first and last are the first and last key that have a version up to that time. The versions
	// of a key can continue from the previous chunk, which then decides whether the key counts.
	first, last []byte
	firstCounts bool
}

func countLeased(packed []byte, until base.Timestamp) (c leasedKeys, err error) {
	records, err := command.Records(packed)
	for _, r := range records {
		if keys.Family(r.Key[0]) != keys.FamilyVersion || bytes.Equal(r.Logical, c.last) {
			continue
		}
		at, err := keys.VersionTimestamp(r.Key[keys.Split(r.Key):])
		if err != nil || at > until {
			continue
		}
		leased := mvcc.HasLease(r.Value)
		if c.last = r.Logical; c.first == nil {
			c.first, c.firstCounts = bytes.Clone(r.Logical), leased
		}
		if leased {
			c.count++
		}
	}
	c.last = bytes.Clone(c.last)
	return c, err
}

// totalLeased adds up the counts of the chunks of a keyspace's ranges.
func totalLeased(ranges []*archive.Range, counts map[*archive.Chunk]leasedKeys) (total int) {
	for _, r := range ranges {
		var last []byte
		for i := range r.Chunks {
			c := counts[&r.Chunks[i]]
			if total += c.count; c.firstCounts && bytes.Equal(c.first, last) {
				total--
			}
			if c.last != nil {
				last = c.last
			}
		}
	}
	return total
}
