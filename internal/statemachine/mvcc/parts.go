package mvcc

// A span may lie in several ranges. Then each of them reads its part, and Merge makes the answer of
// the whole.

// InOrder says that a limit keeps the first keys only, so that the parts after them need only be
// counted.
func (o *RangeOptions) InOrder() bool { return o.Limit > 0 && !o.CountOnly && !o.sorted() }

// Part returns the options for one part. If the read is InOrder, found is the number of keys that
// the parts before it have given.
func (o *RangeOptions) Part(found int64) RangeOptions {
	part := *o
	switch {
	case !o.InOrder():
		part.KeysOnly = o.KeysOnly && !(o.sorted() && o.Sort == SortValue) // Merge sorts by the values
	case found < o.Limit:
		part.Limit -= found
	default:
		part.Limit, part.KeysOnly = 1, true // one key shows that there are more
	}
	return part
}

// Merge returns the result of a read from those of its parts, which are in key order.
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
