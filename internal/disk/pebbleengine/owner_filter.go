package pebbleengine

import (
	"bytes"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"

	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// An SSTable's index bounds a block only loosely. A read that ends just before a corrupt block, or
// looks for locks where there are none, would load the block and fail. The index therefore also
// lists the owners of each block's keys (see keys.Owner), so that a repair can skip the blocks that
// have nothing of a range.

// ownerProperty is stored on disk. Pebble ignores a property that it does not know, and never skips
// a file that lacks one.
const ownerProperty = "almanac.owners"

// ownerCollector collects the property of data blocks, a list of length-prefixed key prefixes. The
// property of an index block or a file is empty, which stands for any key.
type ownerCollector struct{ list, last []byte }

func newOwnerCollector() pebble.BlockPropertyCollector { return &ownerCollector{} }

func (*ownerCollector) Name() string { return ownerProperty }

func (c *ownerCollector) AddPointKey(key sstable.InternalKey, _ []byte) error {
	if k := key.UserKey; len(c.list) == 0 || !bytes.HasPrefix(k, c.last) {
		c.last = append(c.last[:0], keys.Owner(k)...)
		c.list = codec.AppendBytes(c.list, c.last)
	}
	return nil
}

func (c *ownerCollector) FinishDataBlock(buf []byte) ([]byte, error) {
	buf, c.list = append(buf, c.list...), c.list[:0]
	return buf, nil
}

func (*ownerCollector) AddRangeKeys(sstable.Span) error             { return nil }
func (*ownerCollector) AddPrevDataBlockToIndexBlock()               {}
func (*ownerCollector) FinishIndexBlock(buf []byte) ([]byte, error) { return buf, nil }
func (*ownerCollector) FinishTable(buf []byte) ([]byte, error)      { return buf, nil }
func (*ownerCollector) SupportsSuffixReplacement() bool             { return false }

func (*ownerCollector) AddCollectedWithSuffixReplacement(_, _, _ []byte) error {
	return fault.New(fault.Internal, "the store never replaces the suffixes of keys")
}

// ownerFilter selects the blocks that may have keys in [lower, upper).
type ownerFilter struct{ lower, upper []byte }

func (ownerFilter) Name() string { return ownerProperty }

func (f ownerFilter) Intersects(property []byte) (bool, error) {
	for r := codec.NewReader(property); r.Len() > 0; {
		owner := r.Bytes()
		reachesLower := bytes.Compare(owner, f.lower) >= 0 || bytes.HasPrefix(f.lower, owner)
		if r.Failed() || reachesLower && (f.upper == nil || bytes.Compare(owner, f.upper) < 0) {
			return true, nil
		}
	}
	return len(property) == 0, nil
}

func (f ownerFilter) SyntheticSuffixIntersects(property, _ []byte) (bool, error) {
	return f.Intersects(property)
}

// newFilteredIter returns an iterator that skips the blocks that a filter rejects.
func (p *Pebble) newFilteredIter(lower, upper []byte, f pebble.BlockPropertyFilter) (storage.Iterator, error) {
	if err := p.acquire(); err != nil {
		return nil, err
	}
	defer p.release()
	o := iterOptions(lower, upper)
	o.PointKeyFilters = []pebble.BlockPropertyFilter{f}
	it, err := p.db.NewIter(&o)
	if err != nil {
		return nil, MapError(err)
	}
	return p.countReader(&pebbleIter{Iterator: it}), nil
}
