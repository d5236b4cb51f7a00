package mvcc

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// This file deduplicates retries, so that all attempts of a request together have one effect and
// one result (K10). Every version of a key stores the ID of the request that wrote it. To detect an
// earlier attempt, a retry searches the versions of the keys that it could write. If it finds its
// own request ID, it writes nothing. Instead it recomputes the earlier result, by replaying the
// transaction on the state just before that version.
//
// If the first attempt changed nothing, it left no version, so the retry evaluates the request
// again. The retry can get a different result, but that is safe. The client never received the
// first result, or it would not have retried.
//
// A retry can also overtake the first attempt. Suppose that the retry changes nothing, and the
// client accepts that result. The delayed first attempt must then write nothing either. To ensure
// that, a retry that changes nothing still writes a trace: a version with the key's current content
// and the request ID. The first attempt finds the trace and stops.

// findEarlier checks whether another attempt of the same request has already taken effect. If so,
// it prepares the applier to recompute that attempt's result, by replaying the transaction at that
// attempt's timestamp.
func (a *applier) findEarlier(txn *Txn) (err error) {
	var at base.Timestamp
	txn.Any(func(op *Op) bool {
		switch op.Kind {
		case OpPut:
			at, err = a.writtenKey(op.Span)
		case OpDelete:
			at, err = a.writtenSpan(op.Span)
		}
		return at != 0 || err != nil
	})
	if at != 0 {
		a.At, a.read.redo, a.wrote = at, at, true
	}
	return err
}

// writtenKey returns the timestamp at which an earlier attempt of this request wrote the key, or 0
// if none did. Reading the key's newest version is usually enough. Older versions are searched only
// if another request has written the key since this request was created.
func (a *applier) writtenKey(key base.Span) (base.Timestamp, error) {
	n := &a.newest
	*n = newest{key: key.Start}
	suffix, value, it, err := a.read.find(key.Start, base.MaxTimestamp)
	if err == nil && suffix != nil {
		err = n.set(suffix, value)
	}
	if it != nil {
		closeIter(it, &err)
	}
	switch {
	case err != nil || n.at < a.Request.Since():
		return 0, err
	case n.by == a.Request:
		return n.at, nil
	}
	return a.writtenSpan(key)
}

// newest caches the newest version of a key.
type newest struct {
	key  []byte         // nil if no key has been read
	at   base.Timestamp // 0 if the key has no version
	by   base.RequestID
	kv   KeyValue // the version's metadata; kv.Value is not set
	size int      // length of key plus value; 0 if the key does not exist or was deleted
}

func (n *newest) set(suffix, value []byte) (err error) {
	if n.at, err = keys.VersionTimestamp(suffix); err == nil {
		n.by, n.kv.Key = writerOf(value), n.key
		var live bool
		if live, err = decodeVersion(value, n.at, &n.kv); live {
			n.size = n.kv.size()
		}
		n.kv.Value = nil
	}
	return err
}

// writtenSpan is like writtenKey, but searches all keys of a span.
func (a *applier) writtenSpan(span base.Span) (at base.Timestamp, err error) {
	if a.RequestLog.first(a.Request) {
		return 0, nil
	}
	_, at, err = a.read.writtenBy(span, a.Request)
	return at, err
}

// writtenBy searches the span for a key that the request with the given ID has written. It returns
// the key and the timestamp of that write. The key is nil if there is none.
func (r *reader) writtenBy(span base.Span, id base.RequestID) (key []byte, at base.Timestamp, err error) {
	if empty(span) {
		return nil, 0, nil
	}
	since := id.Since()
	it, err := versionsSince(r.r, span, since)
	if err != nil {
		return nil, 0, err
	}
	defer closeIter(it, &err)
	for ok := it.First(); ok; {
		k := it.Key()
		at, err := keys.VersionTimestamp(k[keys.Split(k):])
		if err != nil {
			return nil, 0, fault.Wrap(fault.Corrupt, err, "cannot decode the key of an MVCC version")
		}
		if at < since {
			ok = it.NextPrefix()
			continue
		}
		value, err := it.Value()
		if err != nil {
			return nil, 0, err
		}
		if writerOf(value) == id {
			_, logical, _, err := keys.Decode(k)
			return bytes.Clone(logical), at, err
		}
		ok = it.Next()
	}
	return nil, 0, it.Error()
}

// versionsSince returns an iterator over the versions in a span, which may omit those that are
// older than `since`.
func versionsSince(r storage.Reader, span base.Span, since base.Timestamp) (storage.Iterator, error) {
	lower, upper := keys.FamilySpan(keys.FamilyVersion, span)
	if filter, ok := r.(storage.VersionFilter); ok {
		return filter.NewVersionIter(lower, upper, since, base.MaxTimestamp)
	}
	return r.NewIter(lower, upper)
}

// leaveTrace records that a request was executed, for a request that changed nothing. It picks the
// first key that the transaction could have written. It then writes a new version of that key with
// unchanged content and with the request ID.
func (a *applier) leaveTrace(txn *Txn) error {
	if key := txn.FirstWrite(); key != nil {
		return a.trace(key)
	}
	return nil
}

// trace leaves evidence that the request was executed. It writes a new version of key that has the
// same content as the current version, but carries the request ID. Reads see no change, but other
// attempts of the request can find that version.
func (a *applier) trace(key []byte) error {
	kv, size, err := a.read.get(key, a.At, true)
	if err != nil {
		return err
	}
	a.key = keys.AppendVersion(a.key[:0], key, a.At)
	if size > 0 {
		a.val = appendVersion(a.val[:0], &kv, a.At, a.Request)
	} else {
		size = len(key)
		a.val = appendTombstone(a.val[:0], a.Request)
	}
	return a.set(a.key, a.val, size)
}

// FirstWrite returns the first key that the transaction could write, or nil if the transaction is
// read-only.
func (t *Txn) FirstWrite() (key []byte) {
	t.Any(func(op *Op) bool {
		if op.Kind == OpPut || op.Kind == OpDelete && !empty(op.Span) {
			key = op.Span.Start
		}
		return key != nil
	})
	return key
}

// VisitWriters calls f with the request ID and the timestamp of each version in a span that was
// written at or after `since`.
func VisitWriters(
	r storage.Reader, span base.Span, since base.Timestamp, f func(base.RequestID, base.Timestamp),
) (err error) {
	it, err := versionsSince(r, span, since)
	if err != nil {
		return err
	}
	defer closeIter(it, &err)
	for ok := it.First(); ok; ok = it.Next() {
		k := it.Key()
		at, err := keys.VersionTimestamp(k[keys.Split(k):])
		if err != nil {
			return fault.Wrap(fault.Corrupt, err, "cannot decode the key of an MVCC version")
		}
		if at < since {
			continue
		}
		value, err := it.Value()
		if err != nil {
			return err
		}
		f(writerOf(value), at)
	}
	return it.Error()
}
