package mvcc

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// history returns the versions of a key at or below o.At, the newest first. One that says that the
// key was deleted has a revision and nothing else. The answer has at least one version, and ends at
// o.Limit of them, or once it has about o.Bytes.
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
			return RangeResult{}, fault.Wrap(fault.Corrupt, err, "a version's key does not parse")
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
			continue // a request left its trace here, and the version that it kept comes next
		case !live && last >= 0 && res.KVs[last].Version == 0:
			res.KVs[last].ModRevision = ts // the key was deleted here already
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
