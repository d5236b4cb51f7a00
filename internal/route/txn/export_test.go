package txn

// WrapRanges makes the node decide guards through a wrapper of its ranges.
func (t *Transactions) WrapRanges(wrap func(Ranges) Ranges) {
	r := wrap(nodeRanges{t})
	t.wait = func(work func(Ranges)) { go work(r) }
}

// Ranges returns the ranges as the node reaches them.
func (t *Transactions) Ranges() Ranges { return nodeRanges{t} }
