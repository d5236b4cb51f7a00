// Package fuzztest checks in fuzz targets how much memory a decoder allocates, and in other tests
// that encodings stay as they are. Only tests use it.
package fuzztest

import (
	"runtime/metrics"
	"testing"
)

// A decoder may allocate a fixed number of bytes and a number for each byte of input. The
// smallest messages and operations are structs of about 200 bytes.
const (
	baseAllowance = 1 << 20
	perByte       = 256
)

// Bounded calls decode and fails if decode allocates too much for an input of this size. Then
// it probably trusted a count or a length in the input before checking it.
func Bounded(t *testing.T, input int, decode func()) {
	t.Helper()
	before := allocated()
	decode()
	if n := allocated() - before; n > uint64(baseAllowance+perByte*input) {
		t.Errorf("decoding %d bytes allocated %d", input, n)
	}
}

// allocated returns the number of bytes allocated so far. Very small objects are counted
// slightly later.
func allocated() uint64 {
	s := []metrics.Sample{{Name: "/gc/heap/allocs:bytes"}}
	metrics.Read(s)
	return s[0].Value.Uint64()
}
