package mvcc

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// SpanLock is the write intent of a transaction that deletes all keys of a span, however many there
// are. It has two states:
//   - While it is prepared, it extends the transaction's lock on the key Span.Start to the whole
//     span, and is committed or aborted together with that lock.
//   - Once it is committed, it acts as an MVCC range tombstone: reads ignore the keys that it has
//     deleted. It shrinks as WriteTombstones gives those keys their own tombstones.
type SpanLock struct {
	Span      base.Span
	Request   base.RequestID
	At        base.Timestamp // the prewrite timestamp if prepared; the commit timestamp if committed
	Committed bool
}

// SpanLocks holds the span locks of a range. A lock can overlap only committed locks, and follows
// them in the list. The locks are part of the range's state record, so that checking for them costs
// no lookup. A copy of the value is a snapshot.
type SpanLocks struct {
	list *[]SpanLock // nil if there are none; the slice is never modified
}

// maxSpanLockBytes limits the encoded size of the span locks that prewrites add to a range, because
// every batch of commands rewrites the state record.
const maxSpanLockBytes = 64 << 10

func spanLocksOf(list []SpanLock) SpanLocks {
	if len(list) == 0 {
		return SpanLocks{}
	}
	return SpanLocks{&list}
}

func (s SpanLocks) all() []SpanLock {
	if s.list == nil {
		return nil
	}
	return *s.list
}

// Empty reports whether there are no span locks.
func (s SpanLocks) Empty() bool { return s.list == nil }

// Within returns the parts of the locks that lie in a span.
func (s SpanLocks) Within(span base.Span) SpanLocks {
	var list []SpanLock
	for _, l := range s.all() {
		if l.Span.Overlaps(span) {
			l.Span = l.Span.Intersect(span)
			list = append(list, l)
		}
	}
	return spanLocksOf(list)
}

// Join returns the locks of two ranges that are merged.
func (s SpanLocks) Join(other SpanLocks) SpanLocks {
	return spanLocksOf(slices.Concat(s.all(), other.all()))
}

// Anchor returns the key whose lock decides the outcome of the prepared span lock that covers
// `key`. If there is no such span lock, it returns `key` itself.
func (s SpanLocks) Anchor(key []byte) []byte {
	for _, l := range s.all() {
		if !l.Committed && l.Span.ContainsKey(key) {
			return l.Span.Start
		}
	}
	return key
}

// Unwritten returns the oldest committed lock, whose keys may lack their tombstones, or nil.
func (s SpanLocks) Unwritten() (oldest *SpanLock) {
	list := s.all()
	for i := range list {
		if l := &list[i]; l.Committed && (oldest == nil || l.At < oldest.At) {
			oldest = l
		}
	}
	return oldest
}

// Append appends the encoding of the locks to b.
func (s SpanLocks) Append(b []byte) []byte {
	return codec.AppendList(b, s.all(), func(b []byte, l *SpanLock) []byte {
		b = codec.AppendRequest(codec.AppendSpan(b, l.Span), l.Request)
		return codec.AppendBool(codec.AppendNumbers(b, uint64(l.At)), l.Committed)
	})
}

// ReadSpanLocks decodes span locks, which alias the Reader's input.
func ReadSpanLocks(r *codec.Reader) SpanLocks {
	return spanLocksOf(codec.List(r, 20, func(r *codec.Reader, l *SpanLock) {
		l.Span, l.Request, l.At, l.Committed = r.Span(), r.Request(), base.Timestamp(r.Uvarint()), r.Bool()
	}))
}

// Range is like the function Range, for a range that has these locks. It ignores the keys that a
// committed lock has deleted. It fails with Locked if the result depends on a prepared lock, or on
// tombstones that are not written yet.
func (s SpanLocks) Range(
	r storage.Reader, span base.Span, o RangeOptions, reserve func(bytes int) error,
) (RangeResult, error) {
	rd := reader{r: r, reserveBytes: reserve}
	for _, l := range s.all() {
		switch {
		case l.At > cmp.Or(o.At, base.MaxTimestamp) || empty(span) || !l.Span.Overlaps(span):
		// A search for a writer needs no more tombstones, because the commit has written the first.
		case !l.Committed, o.History, o.Changed && o.MinMod <= l.At:
			return RangeResult{}, l.blocks(r, span)
		default:
			rd.deletedBy = append(rd.deletedBy, l)
		}
	}
	return rd.query(span, &o)
}

// deleted reports whether a committed span lock has deleted a version that has no tombstone yet.
func (r *reader) deleted(kv *KeyValue) bool {
	for i := range r.deletedBy {
		if l := &r.deletedBy[i]; kv.ModRevision < l.At && l.Span.ContainsKey(kv.Key) {
			return true
		}
	}
	return false
}

// blocks returns the error for a request that has to wait for l. The error has a Holder only if l
// is prepared, because a committed lock needs no recovery.
func (l *SpanLock) blocks(r storage.Reader, span base.Span) error {
	key := l.Span.Intersect(span).Start
	f := fault.New(fault.Locked, "key %q is locked by a large delete that is still in progress", keys.UserKey(key)).
		WithRemedy("retry shortly")
	if l.Committed {
		return f
	}
	if err := VisitLocks(r, base.PointSpan(l.Span.Start), func(first *Lock) bool {
		first.Key = key
		f.Holder = new(first.Holder.Clone())
		return false
	}); err != nil {
		return err
	}
	return f
}

// passSpanLocks returns a Locked error if the command touches a prepared span lock. It need not
// wait for a committed one, because the first key of each touched span gets its tombstone now.
func (a *applier) passSpanLocks() error {
	if a.SpanLocks == nil {
		return nil
	}
	for _, l := range a.SpanLocks.all() {
		for _, span := range a.Touches {
			switch {
			case empty(span) || !l.Span.Overlaps(span):
			case !l.Committed:
				return l.blocks(a.view, span)
			case l.Span.ContainsKey(span.Start):
				a.newest = newest{}
				if err := l.writeTombstones(a.view, base.PointSpan(span.Start), a.Commit); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

// awaitTombstones returns a Locked error if a span of several keys may lack tombstones with
// timestamps above `since`. A command must not scan such a span.
func (a *applier) awaitTombstones(spans []base.Span, since base.Timestamp) error {
	if a.SpanLocks == nil {
		return nil
	}
	for _, l := range a.SpanLocks.all() {
		for _, span := range spans {
			if l.At > since && !span.IsPoint() && !empty(span) && l.Span.Overlaps(span) {
				return l.blocks(a.view, span)
			}
		}
	}
	return nil
}

// lockSpans adds a prepared span lock for each write that deletes a span.
func (a *applier) lockSpans(writes []Write, by *base.Holder) error {
	var list []SpanLock
	for i := range writes {
		if w := &writes[i]; w.End != nil {
			span := base.Span{Start: bytes.Clone(w.Key), End: bytes.Clone(w.End)}
			list = append(list, SpanLock{Span: span, Request: by.Request, At: by.At})
		}
	}
	if list == nil {
		return nil
	}
	own := spanLocksOf(list)
	all := a.SpanLocks.Join(own)
	switch {
	case len(own.Append(nil)) > maxSpanLockBytes:
		return fault.New(fault.TooLarge, "the bounds of the spans that the transaction deletes exceed %d KiB",
			maxSpanLockBytes>>10).WithRemedy("delete one span at a time, for example with `almanac kv del --prefix`")
	case len(all.Append(nil)) > maxSpanLockBytes:
		return fault.New(fault.Busy, "too many large deletes are in progress in this range").WithRemedy("retry shortly")
	}
	*a.SpanLocks = all
	return nil
}

// resolve commits or aborts the prepared span lock that starts at `key`, if there is one.
func (s *SpanLocks) resolve(key []byte, committed bool, at base.Timestamp) {
	if s == nil {
		return
	}
	i := slices.IndexFunc(s.all(), func(l SpanLock) bool { return !l.Committed && bytes.Equal(l.Span.Start, key) })
	if i < 0 {
		return
	}
	list := slices.Clone(s.all())
	if list[i].At, list[i].Committed = at, true; !committed {
		list = slices.Delete(list, i, i+1)
	}
	*s = spanLocksOf(list)
}

// WriteTombstones writes the tombstones of the committed span locks within a span, and releases
// those parts of the locks. It changes the result of no read.
func WriteTombstones(v storage.View, span base.Span, c Commit) error {
	if cached, ok := v.(storage.ColdWriter); ok {
		v = cached.Cold()
	}
	var left []SpanLock
	for _, l := range c.SpanLocks.all() {
		if !l.Committed || empty(span) || !l.Span.Overlaps(span) {
			left = append(left, l)
			continue
		}
		if err := l.writeTombstones(v, l.Span.Intersect(span), c); err != nil {
			return err
		}
		for _, rest := range l.Span.Without(base.Span{Start: bytes.Clone(span.Start), End: bytes.Clone(span.End)}) {
			l.Span = rest
			left = append(left, l)
		}
	}
	*c.SpanLocks = spanLocksOf(left)
	return nil
}

// writeTombstones deletes the keys of a span as of the lock's commit timestamp. It is idempotent.
func (l *SpanLock) writeTombstones(v storage.View, span base.Span, c Commit) error {
	a := applier{Commit: c, view: v, read: reader{r: v}}
	a.At, a.Request = l.At, l.Request
	return a.delete(&Op{Span: span}, &OpResult{})
}

// Chunk returns the beginning of a span that holds at most maxKeys keys and about maxBytes of their
// newest versions. Deleted keys count too, so the result differs between replicas (K8).
func Chunk(r storage.Reader, span base.Span, maxKeys, maxBytes int) (chunk base.Span, err error) {
	it, err := r.NewIter(keys.FamilySpan(keys.FamilyVersion, span))
	if err != nil {
		return span, err
	}
	defer closeIter(it, &err)
	for ok := it.First(); ok; ok = it.NextPrefix() {
		if maxKeys <= 0 || maxBytes <= 0 {
			_, key, _, err := keys.Decode(it.Key())
			if err != nil {
				return span, fault.Wrap(fault.Corrupt, err, "cannot decode the key of an MVCC version")
			}
			return base.Span{Start: span.Start, End: bytes.Clone(key)}, nil
		}
		value, err := it.Value()
		if err != nil {
			return span, err
		}
		maxKeys, maxBytes = maxKeys-1, maxBytes-len(it.Key())-len(value)
	}
	return span, it.Error()
}
