package replica

import (
	"bytes"
	"sort"

	"github.com/almanacdb/almanac/internal/cluster/load"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// SplitKey returns a key that divides the range into two halves of about equal size. It splits a
// keyspace between user keys, and a topic between partitions. If almost all bytes belong to one key
// or partition, it returns an error of kind Invalid.
//
// SplitKey uses only the engine's size estimates, but can still take milliseconds, so do not call
// it on a worker.
func (r *Replica) SplitKey() ([]byte, error) {
	d := r.Visible().Descriptor
	m := &splitKeySearch{r: r, span: d.Span}
	total := m.before(d.Span.End)
	m.half = total / 2
	m.distance = m.half
	if d.Topic != 0 {
		m.searchPartitions()
	} else {
		m.searchKeys(keys.User(d.Keyspace, nil))
	}
	if m.err != nil {
		return nil, m.err
	}
	if m.key == nil || m.distance > total*3/8 {
		what := "key"
		if d.Topic != 0 {
			what = "partition"
		}
		return nil, fault.New(fault.Invalid, "almost all of the %d MiB in range %d belong to one %s",
			total>>20, r.id, what).OnRange(r.id)
	}
	return m.key, nil
}

// splitKeySearch is a binary search for the key that has half of a range's bytes before it.
type splitKeySearch struct {
	r        *Replica
	span     base.Span
	half     uint64
	key      []byte // the best candidate so far
	distance uint64 // how far the best candidate is from an even split, in bytes
	err      error
}

// before estimates how many bytes of the range precede key.
func (m *splitKeySearch) before(key []byte) uint64 {
	n, _, err := diskUsage(m.r.opts.Engine, base.Span{Start: m.span.Start, End: key}, keys.SpanFamilies)
	if err != nil {
		m.err = err
	}
	return n
}

// reaches reports whether at least half of the range's bytes come before the given key. It also
// remembers that key if it is the best split key so far.
func (m *splitKeySearch) reaches(key []byte) bool {
	if bytes.Compare(key, m.span.Start) <= 0 {
		return false
	}
	if bytes.Compare(key, m.span.End) >= 0 {
		return true
	}
	n := m.before(key)
	if off := max(n, m.half) - min(n, m.half); off < m.distance {
		m.key, m.distance = key, off
	}
	return n >= m.half
}

func (m *splitKeySearch) searchPartitions() {
	first, err := keys.DecodePartition(m.span.Start)
	if err != nil {
		m.err = err
		return
	}
	last, err := keys.DecodePartition(m.span.End)
	if err != nil {
		m.err = err
		return
	}
	sort.Search(int(last.Partition-first.Partition), func(i int) bool {
		return m.reaches(keys.Partition(base.PartitionID{
			Topic: first.Topic, Partition: first.Partition + base.Partition(i),
		}))
	})
}

// searchKeys searches for a split key that starts with the given prefix. It appends one byte at a
// time, which keeps the split key as short as possible.
func (m *splitKeySearch) searchKeys(key []byte) {
	for m.distance > m.half/8 && m.err == nil && len(key) < load.MaxKeyBytes {
		next := sort.Search(256, func(b int) bool { return m.reaches(append(bytes.Clone(key), byte(b))) })
		if next == 0 {
			return // the midpoint lies within one key's data, so appending more bytes cannot help
		}
		key = append(key, byte(next-1))
	}
}
