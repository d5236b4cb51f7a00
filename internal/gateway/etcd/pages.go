package etcd

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// Clients list keys in pages: reads in key order with a limit, all at one revision. Each response
// has the number of all remaining keys, so counting them for each page would take quadratic time.

// Counts passes the numbers of remaining keys from node to node; see router.Router.ShareCount.
type Counts interface {
	ShareCount(span base.Span, at base.Timestamp, count int64)
	SharedCount(ctx context.Context, span base.Span, at base.Timestamp) (count int64, ok bool)
}

// minShortenedBytes is the size below which a page is not shortened because the node is busy.
const minShortenedBytes = 256 << 10

// readPage is like read, for a read in key order with a limit.
func (s *Server) readPage(
	ctx context.Context, read mvcc.Op, at base.Timestamp, local bool,
) (*mvcc.RangeResult, base.Timestamp, error) {
	// Only a page that would fail is shortened, because some clients take a short page for the last
	// one. A client that has continued after a short page gets such pages at once.
	read.Range.NoCount, read.Range.Bytes = true, s.remainders.pageBytes(read.Range.At, read.Span)
	maxBytes, undo := admission.Checkpoint(ctx)
	for ; ; undo() {
		page, revision, err := s.read(ctx, read, at, local)
		switch kind := fault.KindOf(err); {
		case kind == fault.TooLarge && maxBytes > 1:
			read.Range.Bytes, maxBytes = maxBytes/4+1, maxBytes/8
			continue
		case kind == fault.Busy: // other calls hold the rest of the memory
			if fitted := undo(); fitted >= minShortenedBytes && maxBytes > 1 {
				read.Range.Bytes, maxBytes = fitted/4, maxBytes/8
				continue
			}
		}
		if err != nil || !page.More {
			return page, revision, err
		}
		err = s.countRest(ctx, &read, page, cmp.Or(read.Range.At, revision), local)
		if fault.KindOf(err) != fault.Compacted || read.Range.At != 0 { // or else a newer revision will do
			return page, revision, err
		}
	}
}

// countRest sets the count of a page that more keys follow.
func (s *Server) countRest(
	ctx context.Context, read *mvcc.Op, page *mvcc.RangeResult, at base.Timestamp, local bool,
) error {
	count := func(start, end []byte) (int64, error) {
		op := mvcc.Op{Kind: mvcc.OpRange, Span: base.Span{Start: start, End: end}}
		op.Range.CountOnly = true
		result, _, err := s.read(ctx, op, at, local)
		if err != nil {
			return 0, err
		}
		return result.Count, nil
	}
	o, span := &read.Range, read.Span
	rest := remainder{at: at, start: span.Start, end: span.End, pageBytes: o.Bytes}
	var returned int64
	if o.MinMod|o.MaxMod|o.MinCreate|o.MaxCreate == 0 { // the page has every key up to its last
		rest.start, returned = base.PointSpan(page.KVs[len(page.KVs)-1].Key).End, int64(len(page.KVs))
	}
	// A client with several endpoints sends the preceding pages to other nodes. If their count is
	// not available, this node counts the keys since its own last page.
	known, ok := s.remainders.take(at, span.End)
	continues := ok && bytes.Equal(known.start, span.Start)
	if !continues && o.At != 0 && s.counts != nil {
		if shared, found := s.counts.SharedCount(ctx, span, at); found {
			known, ok = remainder{start: span.Start, count: shared}, true
		}
	}
	var err error
	switch {
	case !ok || bytes.Compare(known.start, span.Start) > 0:
		rest.count, err = count(rest.start, span.End)
	case bytes.Equal(known.start, span.Start):
		rest.count = known.count - returned
	default:
		var skipped int64
		skipped, err = count(known.start, span.Start)
		rest.count = known.count - skipped - returned
	}
	if err != nil {
		return err
	}
	s.remainders.add(rest)
	if s.counts != nil {
		s.counts.ShareCount(base.Span{Start: rest.start, End: rest.end}, at, rest.count)
	}
	page.Count = returned + rest.count
	return nil
}

// remainder is the number of keys in a span at a revision, which never changes.
type remainder struct {
	at         base.Timestamp
	start, end []byte // logical keys, so they include the keyspace
	count      int64
	pageBytes  int64 // not 0 if the list has needed short pages
	expires    time.Time
}

const (
	maxRemainders = 128
	remainderTTL  = 30 * time.Second
)

// remainders caches where the lists in progress have got to.
type remainders struct {
	mu   sync.Mutex
	list []remainder // the oldest first
}

// pageBytes returns the size of the short pages of the list that a read continues, or 0.
func (c *remainders) pageBytes(at base.Timestamp, span base.Span) int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	if i := c.index(at, span.End); i >= 0 && bytes.Compare(c.list[i].start, span.Start) <= 0 {
		return c.list[i].pageBytes
	}
	return 0
}

// has reports whether a list of the span is in progress at the revision.
func (c *remainders) has(at base.Timestamp, span base.Span) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.index(at, span.End) >= 0
}

func (c *remainders) index(at base.Timestamp, end []byte) int {
	return slices.IndexFunc(c.list, func(r remainder) bool { return r.at == at && bytes.Equal(r.end, end) })
}

// take removes and returns the remainder of a list.
func (c *remainders) take(at base.Timestamp, end []byte) (r remainder, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	i := c.index(at, end)
	if i < 0 {
		return r, false
	}
	r = c.list[i]
	c.list = slices.Delete(c.list, i, i+1)
	return r, true
}

func (c *remainders) add(r remainder) {
	if len(r.start)+len(r.end) > 4*MaxKeyBytes { // the bounds of a read have no limit of their own
		return
	}
	now := time.Now()
	r.expires = now.Add(remainderTTL)
	c.mu.Lock()
	defer c.mu.Unlock()
	for len(c.list) >= maxRemainders || len(c.list) > 0 && c.list[0].expires.Before(now) {
		c.list = slices.Delete(c.list, 0, 1)
	}
	c.list = append(c.list, r)
}
