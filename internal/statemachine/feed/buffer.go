package feed

import (
	"bytes"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/invariant"
)

// positionOverhead is the approximate memory that a Buffer needs for a position, without its key.
const positionOverhead = 48

// Buffer holds the positions of the versions that a replica has written recently, so that a reader
// that keeps up needs no scan. It implements mvcc.WriteObserver.
type Buffer struct {
	maxBytes, bytes int
	start           Position // the buffer holds every version from this position on
	versions        []Position
	unsorted        bool // a transaction was applied after a write with a higher timestamp
}

// NewBuffer returns an empty buffer for a replica that has no version above the timestamp `last`.
func NewBuffer(last base.Timestamp, maxBytes int) *Buffer {
	return &Buffer{maxBytes: maxBytes, start: After(last)}
}

// Bytes returns the approximate memory that the buffer uses.
func (b *Buffer) Bytes() int { return b.bytes }

// Written adds a version. If the buffer is then full, it discards its older half.
func (b *Buffer) Written(physicalKey []byte) {
	p, err := positionOf(physicalKey)
	invariant.Check(err == nil, "the key of a version that was just encoded must be valid")
	if p.Before(b.start) {
		return
	}
	p.Key = bytes.Clone(p.Key)
	if n := len(b.versions); n > 0 && p.Before(b.versions[n-1]) {
		b.unsorted = true
	}
	b.versions = append(b.versions, p)
	if b.bytes += positionOverhead + len(p.Key); b.bytes > b.maxBytes {
		b.Trim(b.maxBytes / 2)
	}
}

// Trim discards the oldest versions until the buffer uses at most maxBytes.
func (b *Buffer) Trim(maxBytes int) {
	if b.bytes <= maxBytes {
		return
	}
	b.sort()
	n := 0
	for ; b.bytes > maxBytes; n++ {
		b.bytes -= positionOverhead + len(b.versions[n].Key)
	}
	last := b.versions[n-1]
	b.start = Position{last.At, base.PointSpan(last.Key).End}
	b.versions = slices.Clone(b.versions[n:])
}

func (b *Buffer) sort() {
	if b.unsorted {
		slices.SortFunc(b.versions, Position.Compare)
		b.unsorted = false
	}
}

// Page returns the versions in a span that lie in the interval [from, end). The result ok is false
// if the buffer does not reach back to `from`.
func (b *Buffer) Page(span base.Span, from, end Position) (page Page, ok bool) {
	if from.Before(b.start) {
		return page, false
	}
	b.sort()
	i, _ := slices.BinarySearchFunc(b.versions, from, Position.Compare)
	for _, p := range b.versions[i:] {
		if !p.Before(end) {
			break
		}
		// A transaction can delete a key twice, which stores the same version twice.
		if n := len(page.Versions); span.ContainsKey(p.Key) && (n == 0 || page.Versions[n-1].Before(p)) {
			page.Versions = append(page.Versions, p)
		}
	}
	page.End = end
	return page, true
}
