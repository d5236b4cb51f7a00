// Package codec encodes and decodes the building blocks of on-disk records and of messages between
// nodes: numbers, byte strings, lists, and the types of packages base and fault. The package does
// not interpret or version whole records. Each record begins with a format version that its own
// package defines.
//
// The encoding is canonical: every value has exactly one encoding, and a Reader rejects any other.
// A number must be in its shortest form, and no bytes may be left over.
package codec

import (
	"encoding/binary"
	"math"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// AppendBytes appends a length-prefixed byte string.
func AppendBytes[S ~[]byte | ~string](b []byte, s S) []byte {
	return append(binary.AppendUvarint(b, uint64(len(s))), s...)
}

// Flag returns the bits in `flag` if the condition `set` is true, and 0 otherwise.
func Flag(flag byte, set bool) byte {
	if set {
		return flag
	}
	return 0
}

// AppendBool appends a boolean as one byte.
func AppendBool(b []byte, v bool) []byte {
	return append(b, Flag(1, v))
}

// AppendNumbers appends each number as an unsigned varint.
func AppendNumbers(b []byte, numbers ...uint64) []byte {
	for _, n := range numbers {
		b = binary.AppendUvarint(b, n)
	}
	return b
}

// AppendList appends the length of a list, followed by its elements. The callback `one` encodes
// each element.
func AppendList[T any](b []byte, list []T, one func([]byte, *T) []byte) []byte {
	b = binary.AppendUvarint(b, uint64(len(list)))
	for i := range list {
		b = one(b, &list[i])
	}
	return b
}

// Reader decodes a byte slice from front to back. Its error is sticky: after the first failure
// every method returns a zero value, so callers need to check only once, by calling End. The byte
// slices that it returns alias its input.
type Reader struct {
	b   []byte
	err *fault.Error
}

// NewReader returns a Reader of b.
func NewReader(b []byte) Reader { return Reader{b: b} }

// Fail records a decoding error, unless the Reader has already failed.
func (r *Reader) Fail(format string, args ...any) {
	if r.err == nil {
		r.err = fault.New(fault.Corrupt, format, args...)
	}
	r.b = nil
}

// Failed reports whether a decoding error has occurred.
func (r *Reader) Failed() bool { return r.err != nil }

// Len returns how many bytes are left.
func (r *Reader) Len() int { return len(r.b) }

// End returns nil if the whole input was decoded without a failure. If Format found an unknown
// format version, End returns an Unimplemented error. For any other failure, it returns a Corrupt
// error. The string `what` names the input in the error message, for example "a command".
func (r *Reader) End(what string) error {
	if r.err == nil && len(r.b) != 0 {
		r.Fail("%d unexpected bytes follow the last field", len(r.b))
	}
	if r.err == nil {
		return nil
	}
	f := *r.err
	if f.Kind == fault.Corrupt {
		f.Text = what + " does not parse: " + f.Text
	}
	return &f
}

// Format reads a record's format version, and fails unless it equals `known`. The string `what`
// names the record in the error message, for example "a command".
func (r *Reader) Format(known byte, what string) {
	if f := r.Byte(); r.err == nil && f != known {
		r.b, r.err = nil, UnknownFormat(f, known, what)
	}
}

// UnknownFormat returns the error to report when a record has a format version that this binary
// does not know.
func UnknownFormat(format, known byte, what string) *fault.Error {
	return fault.New(fault.Unimplemented, "%s has format version %d, but this binary supports version %d",
		what, format, known).
		WithRemedy("run a version of Almanac that supports this format")
}

// Byte reads one byte.
func (r *Reader) Byte() byte {
	if len(r.b) == 0 {
		r.Fail("unexpected end of data")
		return 0
	}
	c := r.b[0]
	r.b = r.b[1:]
	return c
}

// Bool reads a boolean.
func (r *Reader) Bool() bool {
	c := r.Byte()
	if c > 1 {
		r.Fail("a boolean must be 0 or 1, got %d", c)
	}
	return c == 1
}

// Uvarint reads an unsigned varint.
func (r *Reader) Uvarint() uint64 {
	if len(r.b) > 0 && r.b[0] < 0x80 {
		n := uint64(r.b[0])
		r.b = r.b[1:]
		return n
	}
	return r.longUvarint()
}

func (r *Reader) longUvarint() uint64 {
	n, size := binary.Uvarint(r.b)
	if size <= 0 || r.b[size-1] == 0 {
		r.Fail("a varint is truncated, overflows 64 bits or is not in its shortest form")
		return 0
	}
	r.b = r.b[size:]
	return n
}

// Varint reads a signed, zigzag-encoded varint.
func (r *Reader) Varint() int64 {
	n := r.Uvarint()
	return int64(n>>1) ^ -int64(n&1)
}

// Uint32 reads an unsigned varint that must fit in 32 bits.
func (r *Reader) Uint32() uint32 {
	n := r.Uvarint()
	if n > math.MaxUint32 {
		r.Fail("the number %d does not fit in 32 bits", n)
		return 0
	}
	return uint32(n)
}

// Take reads n bytes.
func (r *Reader) Take(n uint64) []byte {
	if n > uint64(len(r.b)) {
		r.Fail("a byte string has the length %d, but only %d bytes remain", n, len(r.b))
		return nil
	}
	s := r.b[:n:n]
	r.b = r.b[n:]
	return s
}

// Bytes reads a length-prefixed byte string. It returns nil for an empty one.
func (r *Reader) Bytes() []byte {
	n := r.Uvarint()
	if n == 0 {
		return nil
	}
	return r.Take(n)
}

// Text reads a length-prefixed string.
func (r *Reader) Text() string { return string(r.Bytes()) }

// Count reads the length of a list. The argument `size` is the minimum encoded size of one element,
// in bytes. Count fails if the remaining input is too short for the list, so a corrupt length
// cannot cause a huge allocation.
func (r *Reader) Count(size int) int {
	n := r.Uvarint()
	if n > uint64(len(r.b)/size) {
		r.Fail("a list declares %d elements, which cannot fit in the remaining %d bytes", n, len(r.b))
		return 0
	}
	return int(n)
}

// Make reads the length of a list, and returns a slice of that length for the caller to fill. It
// returns nil for an empty list. The argument `size` is the minimum encoded size of an element, in
// bytes.
//
// Make allocates the whole slice at once. Do not use it if an element is much larger in memory than
// in the input.
func Make[T any](r *Reader, size int) []T {
	n := r.Count(size)
	if n == 0 {
		return nil
	}
	return make([]T, n)
}

// maxPreallocated limits how many elements List allocates before it starts decoding. For a longer
// list, the slice grows during decoding.
const maxPreallocated = 1024

// List reads a list, and decodes each element with the callback `one`. The argument `size` is the
// minimum encoded size of an element, in bytes. List returns nil for an empty list.
func List[T any](r *Reader, size int, one func(*Reader, *T)) []T {
	n := r.Count(size)
	if n == 0 {
		return nil
	}
	list := make([]T, 0, min(n, maxPreallocated))
	for ; n > 0 && r.err == nil; n-- {
		list = append(list, *new(T))
		one(r, &list[len(list)-1])
	}
	return list
}
