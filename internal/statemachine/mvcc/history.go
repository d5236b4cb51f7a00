package mvcc

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// history returns the versions of a key at or below o.At, newest first. A deletion is returned as
// an entry with only Key and ModRevision set. The result is cut off after o.Limit versions or about
// o.Bytes bytes. The first version is returned regardless of its size.
func (r *reader) history(key []byte, o *RangeOptions) (res RangeResult, err error) {
	at := o.At
	if at == 0 {
		at = base.MaxTimestamp
	}
	lower, upper := r.versions(key, at)
	it, err := r.r.NewIter(lower, upper)
	if err != nil {
		return res, err
	}
	defer closeIter(it, &err)
	size := int64(0)
	for ok := it.First(); ok; ok = it.Next() {
		ts, err := keys.VersionTimestamp(it.Key()[len(upper):])
		if err != nil {
			return RangeResult{}, fault.Wrap(fault.Corrupt, err, "cannot decode the key of an MVCC version")
		}
		value, err := it.Value()
		if err != nil {
			return RangeResult{}, err
		}
		kv := KeyValue{Key: key}
		live, err := decodeVersion(value, ts, &kv)
		if err != nil {
			return RangeResult{}, err
		}
		last := len(res.KVs) - 1
		switch {
		case live && kv.ModRevision != ts:
			continue // this version only records a request ID; its value is a copy of the previous one
		case !live && last >= 0 && res.KVs[last].Version == 0:
			res.KVs[last].ModRevision = ts // merge consecutive tombstones into one, with the oldest revision
			continue
		case !live:
			kv.ModRevision = ts
		}
		if o.Limit > 0 && res.Count == o.Limit || o.Bytes > 0 && size >= o.Bytes {
			res.More = true
			return res, nil
		}
		n := keyOverhead + kv.size()
		if err := r.reserve(n); err != nil {
			return RangeResult{}, err
		}
		size += int64(n)
		res.Count++
		res.KVs = append(res.KVs, r.clone(&kv, true))
	}
	return res, it.Error()
}
