package mvcc

// A span may lie in several ranges. Each range then reads its part of the span, and Merge combines
// the results.

// InOrder reports whether the read wants just the first Limit keys, in key order. Once such a read
// has found enough keys, any further ranges only need to count theirs.
func (o *RangeOptions) InOrder() bool { return o.Limit > 0 && !o.CountOnly && !o.sorted() }

// Part returns the options for reading one range, when a read spans several ranges. The argument
// `found` is the number of keys that the preceding ranges have returned. It matters only if
// o.InOrder() is true.
func (o *RangeOptions) Part(found int64) RangeOptions {
	part := *o
	switch {
	case !o.InOrder():
		// to sort by value, Merge needs the values even in a keys-only read
		part.KeysOnly = o.KeysOnly && !(o.sorted() && o.Sort == SortValue)
	case found < o.Limit:
		part.Limit -= found
	default:
		part.Limit, part.KeysOnly = 1, true // enough keys were found; fetch just one more, to learn whether to set More
	}
	return part
}

// Merge combines the results of a read that spans several ranges. The caller must pass one result
// per range, in key order.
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

// Page collects the result of a read with NoCount, one range after another.
type Page struct {
	RangeResult
	options RangeOptions
	bytes   int64
}

// NewPage returns an empty page. o.InOrder() must be true.
func NewPage(o RangeOptions) *Page { return &Page{options: o} }

func (p *Page) full() bool {
	return int64(len(p.KVs)) >= p.options.Limit || p.options.Bytes > 0 && p.bytes >= p.options.Bytes
}

// Next returns the options for reading the next range.
func (p *Page) Next() RangeOptions {
	o := p.options
	if p.full() { // fetch just one more key, to learn whether to set More
		o.Limit, o.KeysOnly = 1, true
		return o
	}
	if o.Limit -= int64(len(p.KVs)); o.Bytes > 0 {
		o.Bytes -= p.bytes
	}
	return o
}

// Add appends the result of the next range. The page is complete once More is set.
func (p *Page) Add(part RangeResult) {
	if p.full() && len(part.KVs) > 0 {
		p.More = true
		return
	}
	p.KVs, p.Count, p.More = append(p.KVs, part.KVs...), p.Count+part.Count, part.More
	for i := range part.KVs {
		p.bytes += int64(keyOverhead + part.KVs[i].size())
	}
}
