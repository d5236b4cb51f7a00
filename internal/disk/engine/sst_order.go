package engine

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// SSTOrder enforces the ordering rules of SSTWriter, so that all implementations reject the same
// input. The zero value is ready to use.
type SSTOrder struct {
	lastKey, lastUpper []byte
	hasKey             bool
}

// Set checks and records the next key. It fails if the key is not greater than the previous one.
func (o *SSTOrder) Set(key []byte) error {
	if o.hasKey && bytes.Compare(key, o.lastKey) <= 0 {
		return fault.New(fault.Internal, "SSTable keys are out of order: %x must be greater than the previous key %x",
			key, o.lastKey)
	}
	o.hasKey = true
	o.lastKey = append(o.lastKey[:0], key...)
	return nil
}

// DeleteRange checks and records a deletion of the keys in [lower, upper). It fails if that span is
// empty, or starts before the previous deletion ends.
func (o *SSTOrder) DeleteRange(lower, upper []byte) error {
	if bytes.Compare(lower, upper) >= 0 || bytes.Compare(lower, o.lastUpper) < 0 {
		return fault.New(fault.Internal, "SSTable range deletion [%x, %x) is empty or out of order", lower, upper)
	}
	o.lastUpper = append(o.lastUpper[:0], upper...)
	return nil
}
