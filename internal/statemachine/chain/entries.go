package chain

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// entries is the replica's log. The newest entries stay in memory until they are both saved and
// committed. Older entries are read from the host's log store.
type entries struct {
	stored replication.Log
	// list holds the entries that are in memory. list[0] has the log index l.first. The elements
	// are never overwritten, because callers may hold slices of the list.
	list     []base.Entry
	first    uint64
	bytes    int          // memory used by list
	appended sizes        // statistics of the entries appended since the replica started
	last     base.LogMark // the last entry of the log
	start    base.LogMark // the last entry included in the latest snapshot; the log begins after it
	broken   func(kind fault.Kind, format string, v ...any)
}

// sizes holds the number of log entries and their total size.
type sizes struct{ count, bytes uint64 }

// mean returns the average entry size in bytes, or 0 if there were no entries.
func (s sizes) mean() uint64 { return s.bytes / max(1, s.count) }

// overhead is the approximate memory that an entry uses in addition to its data, in bytes.
const overhead = 64

// before returns the index that precedes the first entry in the log.
func (l *entries) before() uint64 { return max(l.stored.First()-1, l.start.Index) }

// term returns the term of entry i, or false if the log does not contain it.
func (l *entries) term(i uint64) (uint64, bool) {
	switch {
	case i == l.last.Index:
		return l.last.Term, true
	case i > l.last.Index || i < l.before():
		return 0, false
	case i >= l.first:
		return l.list[i-l.first].Term, true
	case i == l.start.Index:
		return l.start.Term, true
	}
	t, err := l.stored.Term(i)
	if err != nil {
		l.fail(err)
	}
	return t, true
}

// mark returns the index and term of entry i. It panics if the log does not contain the entry.
func (l *entries) mark(i uint64) base.LogMark {
	t, ok := l.term(i)
	if !ok {
		l.broken(fault.Internal,
			"cannot look up the term of entry %d: it is outside the log, which spans the indexes (%d, %d]",
			i, l.before(), l.last.Index)
	}
	return base.LogMark{Index: i, Term: t}
}

// has reports whether the log contains an entry with the index and term of mark.
func (l *entries) has(mark base.LogMark) bool {
	t, ok := l.term(mark.Index)
	return ok && t == mark.Term
}

// read returns the entries whose index is greater than `after` and at most `upTo`. It stops before
// their total size exceeds maxBytes, but always returns the first entry. The caller must not modify
// the entries.
func (l *entries) read(after, upTo uint64, maxBytes int) []base.Entry {
	if after+1 < l.first {
		list, err := l.stored.Entries(after+1, min(upTo+1, l.first), maxBytes)
		if err != nil {
			l.fail(err)
		}
		return list
	}
	list := l.list[after+1-l.first : upTo+1-l.first]
	size := 0
	for i := range list {
		if size += list[i].Size(); size > maxBytes && i > 0 {
			return list[:i:i]
		}
	}
	return list[:len(list):len(list)]
}

// append adds entries at the end.
func (l *entries) append(list ...base.Entry) {
	for i := range list {
		l.bytes += len(list[i].Data) + overhead
		l.appended.bytes += uint64(len(list[i].Data))
	}
	l.appended.count += uint64(len(list))
	l.list = append(l.list, list...)
	end := &list[len(list)-1]
	l.last = base.LogMark{Index: end.Index, Term: end.Term}
}

// truncate removes all entries above index i.
func (l *entries) truncate(i uint64) {
	l.last = l.mark(i)
	if i+1 < l.first {
		l.list, l.first, l.bytes = nil, i+1, 0
		return
	}
	keep := i + 1 - l.first
	for _, e := range l.list[keep:] {
		l.bytes -= len(e.Data) + overhead
	}
	l.list = l.list[:keep:keep]
}

// release drops the entries up to index i from memory. They remain available from the host's log
// store.
func (l *entries) release(i uint64) {
	if i < l.first {
		return
	}
	n := i + 1 - l.first
	for _, e := range l.list[:n] {
		l.bytes -= len(e.Data) + overhead
	}
	if l.list, l.first = l.list[n:], i+1; len(l.list) == 0 {
		l.list = nil
	}
}

// reset discards the log after a snapshot has been installed. The argument `mark` is the snapshot's
// last entry, and the new log starts after it.
func (l *entries) reset(mark base.LogMark) {
	l.list, l.first, l.bytes, l.last, l.start = nil, mark.Index+1, 0, mark, mark
}

func (l *entries) fail(err error) { l.broken(fault.KindOf(err), "cannot read the log: %v", err) }
