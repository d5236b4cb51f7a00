package mvcc

import (
	"bytes"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Update is the commit of an optimistic transaction: a set of writes, and the read set on which
// they depend. It is applied only if nothing in the read set has changed since the snapshot.
type Update struct {
	Snapshot base.Timestamp // the client's read timestamp; 0 if it read nothing
	Reads    []base.Span
	Writes   []Write // at most one for each key
}

// Write puts or deletes a key.
type Write struct {
	Key []byte
	// End, if not nil, makes a delete cover the span [Key, End). Only a two-phase commit can carry
	// such a write; see SpanLock.
	End    []byte
	Value  []byte
	Lease  int64 // the key lease that a put carries; the key must already be in that lease's list
	Delete bool
	// Trace, if set, makes the write record only the request ID, and leave the key's value
	// unchanged. A retry of the request finds that ID, and so knows that the request was already
	// executed (K10).
	Trace bool
}

// Span returns the keys that the write changes.
func (w *Write) Span() base.Span {
	if w.End != nil {
		return base.Span{Start: w.Key, End: w.End}
	}
	return base.PointSpan(w.Key)
}

// DeletesSpans reports whether any of the writes deletes a span.
func DeletesSpans(writes []Write) bool {
	return slices.ContainsFunc(writes, func(w Write) bool { return w.End != nil })
}

// ApplyUpdate validates and applies an update, and returns its commit timestamp. If an earlier
// attempt has already taken effect, ApplyUpdate returns the timestamp of that attempt.
//
// Errors of kind Conflict, Compacted and FutureRevision are final: all later attempts of the update
// fail too. After a conflict, for example, a later attempt finds the same conflicting version. That
// version is kept until the GC threshold passes the update's snapshot.
//
// An error of kind Locked means that a key is locked. NotFound means that the range is closed to
// writes. Any other error is a storage failure or corruption, and the caller must then discard the
// batch v.
func ApplyUpdate(v storage.View, u *Update, c Commit) (base.Timestamp, error) {
	a := c.applier(v)
	defer a.end()
	if at, err := a.alreadyApplied(u); at != 0 || err != nil {
		return at, err
	}
	if c.Request != (base.RequestID{}) {
		c.RequestLog.add(c.Request, c.At)
	}
	if err := a.admit(u); err != nil {
		return 0, err
	}
	for i := range u.Writes {
		if err := a.setOrDelete(&u.Writes[i]); err != nil {
			return 0, err
		}
	}
	return c.At, nil
}

// alreadyApplied returns the timestamp at which an earlier attempt committed the update, or 0 if
// none did. Checking one of the update's keys is enough, because an update stores its request ID
// with every key that it writes. It does so even when it deletes a key that does not exist.
func (a *applier) alreadyApplied(u *Update) (base.Timestamp, error) {
	if a.Request == (base.RequestID{}) {
		return 0, nil
	}
	if !DeletesSpans(u.Writes) {
		return a.writtenKey(base.PointSpan(u.Writes[0].Key))
	}
	// Another attempt may have found fewer keys in the spans, and deleted them one by one.
	for i := range u.Writes {
		if at, err := a.writtenSpan(u.Writes[i].Span()); at != 0 || err != nil {
			return at, err
		}
	}
	return 0, nil
}

// admit returns nil if the update can be applied. There are three conditions: none of its keys is
// locked, the range still accepts writes, and its read set has not changed. If the update has
// reads, its snapshot must also be readable (see CheckAt).
func (a *applier) admit(u *Update) error {
	if err := a.checkWritable(); err != nil {
		return err
	}
	if err := a.awaitTombstones(u.Reads, u.Snapshot); err != nil {
		return err
	}
	if len(u.Reads) > 0 {
		if err := CheckAt(u.Snapshot, a.GCThreshold, a.At); err != nil {
			return err
		}
	}
	for _, span := range u.Reads {
		key, at, err := a.read.changed(span, u.Snapshot, base.MaxTimestamp)
		if err != nil {
			return err
		}
		if key != nil {
			return Conflict(key, at, u.Snapshot)
		}
	}
	return nil
}

// Conflict returns the error for a transaction that read a key which was later modified. The key
// was read at the timestamp `snapshot` and modified at the timestamp `changed`.
func Conflict(key []byte, changed, snapshot base.Timestamp) error {
	return fault.New(fault.Conflict, "key %q was written at revision %d, after the transaction had read it at %d",
		keys.UserKey(key), uint64(changed), uint64(snapshot)).
		WithRemedy("read the key again, and retry the transaction")
}

// setOrDelete applies one write of an update.
func (a *applier) setOrDelete(w *Write) error {
	if w.Trace {
		return a.trace(w.Key)
	}
	if !w.Delete {
		return a.put(&Op{Kind: OpPut, Span: base.PointSpan(w.Key), Value: w.Value, Lease: w.Lease}, &OpResult{})
	}
	_, size, err := a.previous(w.Key, false)
	if err != nil {
		return err
	}
	a.key, a.val = keys.AppendVersion(a.key[:0], w.Key, a.At), appendTombstone(a.val[:0], a.Request)
	return a.write(a.key, a.val, -size, size+len(w.Key))
}

// Outdated reports whether a key in the read set has changed since the snapshot, so that the update
// can never commit.
func (u *Update) Outdated(r storage.Reader) (bool, error) {
	in := reader{r: r}
	for _, span := range u.Reads {
		if key, _, err := in.changed(span, u.Snapshot, base.MaxTimestamp); key != nil || err != nil {
			return true, err
		}
	}
	return false, nil
}

// changed finds the first key in the span that was written or deleted in the time interval (since,
// upTo]. It returns the key and the timestamp of that change. The key is nil if nothing changed.
func (r *reader) changed(span base.Span, since, upTo base.Timestamp) (key []byte, at base.Timestamp, err error) {
	if span.IsPoint() {
		suffix, _, it, err := r.find(span.Start, upTo)
		if err == nil && suffix != nil {
			at, err = keys.VersionTimestamp(suffix)
		}
		if it != nil {
			closeIter(it, &err)
		}
		if err != nil || at <= since {
			return nil, 0, err
		}
		return span.Start, at, nil
	}
	if empty(span) {
		return nil, 0, nil
	}
	var it storage.Iterator
	lower, upper := keys.FamilySpan(keys.FamilyVersion, span)
	if filter, ok := r.r.(storage.VersionFilter); ok && upTo < base.MaxTimestamp {
		it, err = filter.NewVersionIter(lower, upper, since, upTo)
	} else {
		it, err = r.r.NewIter(lower, upper)
	}
	if err != nil {
		return nil, 0, err
	}
	defer closeIter(it, &err)
	for ok := it.First(); ok; {
		_, logical, suffix, err := keys.Decode(it.Key())
		if err == nil {
			at, err = keys.VersionTimestamp(suffix)
		}
		if err != nil {
			return nil, 0, fault.Wrap(fault.Corrupt, err, "cannot decode the key of an MVCC version")
		}
		switch {
		case at > upTo: // this version is too new: seek to an older version of the key, or to the next key
			r.buf = keys.AppendVersion(r.buf[:0], logical, upTo)
			ok = it.SeekGE(r.buf)
		case at > since:
			return bytes.Clone(logical), at, nil // logical may alias the iterator's key
		default:
			ok = it.NextPrefix()
		}
	}
	return nil, 0, it.Error()
}

// ValidateUpdate rejects an update that is malformed or too large, with an error of kind Invalid or
// TooLarge.
func ValidateUpdate(u *Update) error {
	if max(len(u.Reads), len(u.Writes)) > MaxOps {
		return fault.New(fault.TooLarge, "the transaction has %d reads and %d writes, but the limit is %d of each",
			len(u.Reads), len(u.Writes), MaxOps).
			WithRemedy("split it into several transactions")
	}
	if len(u.Reads) > 0 && u.Snapshot == 0 {
		return fault.New(fault.Invalid, "a transaction that has read keys must specify its snapshot revision").
			WithRemedy("specify the revision that Begin returned")
	}
	seen := make(map[string]struct{}, len(u.Writes))
	for i := range u.Writes {
		seen[string(u.Writes[i].Key)] = struct{}{}
	}
	if len(seen) < len(u.Writes) {
		return fault.New(fault.Invalid, "the transaction writes a key twice").WithRemedy("write each key once")
	}
	return nil
}
