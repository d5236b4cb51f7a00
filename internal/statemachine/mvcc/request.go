package mvcc

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// All tries of a request have one effect and one answer (K10). Each version names the request that
// wrote it, so a try finds an earlier one among the versions of the keys that it may write. It is
// then evaluated again, on the state below that version, and writes nothing.
//
// A try that changes nothing leaves no version, and may be evaluated anew: nobody got its answer,
// or else there would be no further try. This is not so for a later try. Somebody takes its answer,
// while an earlier one may still be on its way and change something. So a later try leaves a trace
// in any case.

// findEarlier looks for another try of the request that took effect. If there is one, the
// transaction will be evaluated as it was then.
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

// writtenKey returns the timestamp of the version of a key that the request wrote; 0 if there is
// none. The newest version decides, unless others wrote the key since the request was first tried.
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

// newest is the newest version of a key.
type newest struct {
	key  []byte         // nil: none was read
	at   base.Timestamp // 0: the key was never written
	by   base.RequestID
	kv   KeyValue // without the value
	size int      // of key and value; 0: there is no such key, or it was deleted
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

// writtenSpan is writtenKey for all keys of a span.
func (a *applier) writtenSpan(span base.Span) (at base.Timestamp, err error) {
	if a.RequestLog.first(a.Request) {
		return 0, nil
	}
	_, at, err = a.read.writtenBy(span, a.Request)
	return at, err
}

// writtenBy returns a key in a span that a request wrote, and when; nil if there is none.
func (r *reader) writtenBy(span base.Span, id base.RequestID) (key []byte, at base.Timestamp, err error) {
	if empty(span) {
		return nil, 0, nil
	}
	since := id.Since()
	it, err := r.r.NewIter(keys.FamilySpan(keys.FamilyVersion, span))
	if err != nil {
		return nil, 0, err
	}
	defer closeIter(it, &err)
	for ok := it.First(); ok; {
		k := it.Key()
		at, err := keys.VersionTimestamp(k[keys.Split(k):])
		if err != nil {
			return nil, 0, fault.Wrap(fault.Corrupt, err, "a version's key does not parse")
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

// leaveTrace writes the first key that the transaction may write once more, as it is, in the name
// of the request.
func (a *applier) leaveTrace(txn *Txn) error {
	if key := txn.FirstWrite(); key != nil {
		return a.trace(key)
	}
	return nil
}

// trace writes a key once more, as it is, in the name of the request.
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

// FirstWrite returns the first key that a transaction may write; nil if it only reads.
func (t *Txn) FirstWrite() (key []byte) {
	t.Any(func(op *Op) bool {
		if op.Kind == OpPut || op.Kind == OpDelete && !empty(op.Span) {
			key = op.Span.Start
		}
		return key != nil
	})
	return key
}
