// Package fuzztest supports tests of encoders and decoders. It bounds the memory that a decoder
// allocates in a fuzz target, and compares encodings with golden files. Only tests use it.
package fuzztest

import (
	"runtime/metrics"
	"testing"
)

// A decoder may allocate baseAllowance bytes, plus perByte for each byte of input. The factor is
// high because even the shortest messages and operations decode to structs of about 200 bytes.
const (
	baseAllowance = 1 << 20
	perByte       = 256
)

// Bounded calls decode and fails the test if it allocates too much for an input of the given length
// in bytes. Such a decoder probably trusted a count or a length in the input without validating it.
func Bounded(t *testing.T, input int, decode func()) {
	t.Helper()
	before := allocated()
	decode()
	if n := allocated() - before; n > uint64(baseAllowance+perByte*input) {
		t.Errorf("decoding %d bytes allocated %d bytes", input, n)
	}
}

// allocated returns the number of bytes allocated so far. Very small objects are counted
// slightly later.
func allocated() uint64 {
	s := []metrics.Sample{{Name: "/gc/heap/allocs:bytes"}}
	metrics.Read(s)
	return s[0].Value.Uint64()
}
