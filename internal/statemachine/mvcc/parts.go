package mvcc

// A span may lie in several ranges. Each range then reads its part of the span, and Merge combines
// the results.

// InOrder reports whether the read returns only the first Limit keys in key order. If such a read
// spans several ranges and reaches its limit, the remaining ranges only have to count their keys.
func (o *RangeOptions) InOrder() bool { return o.Limit > 0 && !o.CountOnly && !o.sorted() }

// Part returns the options for one range's share of a read that spans several ranges. If
// o.InOrder() is true, the parameter `found` is the number of keys that the preceding ranges have
// returned.
func (o *RangeOptions) Part(found int64) RangeOptions {
	part := *o
	switch {
	case !o.InOrder():
		part.KeysOnly = o.KeysOnly && !(o.sorted() && o.Sort == SortValue) // Merge needs the values to sort by them
	case found < o.Limit:
		part.Limit -= found
	default:
		part.Limit, part.KeysOnly = 1, true // the limit is reached; one more key is enough to set More
	}
	return part
}

// Merge combines the results from the ranges that a read spans. The results must be in key order.
func (o *RangeOptions) Merge(parts []RangeResult) RangeResult {
	var all RangeResult
	n := 0
	for i := range parts {
		n += len(parts[i].KVs)
	}
	if n > 0 {
		all.KVs = make([]KeyValue, 0, n)
	}
	for i := range parts {
		all.KVs = append(all.KVs, parts[i].KVs...)
		all.Count += parts[i].Count
		all.More = all.More || parts[i].More
	}
	if o.sorted() {
		o.sort(all.KVs)
	}
	if o.Limit > 0 && int64(n) > o.Limit {
		clear(all.KVs[o.Limit:])
		all.KVs, all.More = all.KVs[:o.Limit], true
	}
	if o.KeysOnly {
		for i := range all.KVs {
			all.KVs[i].Value = nil
		}
	}
	return all
}
