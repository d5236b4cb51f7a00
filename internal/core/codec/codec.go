// Package codec reads and writes the bytes of records on disk and of messages between
// nodes: numbers, byte strings, lists, and the types of packages base and fault. It refuses
// to know the meaning of a record or a message, and it keeps no versions: each record begins
// with its own.
//
// Every value has one encoding. A Reader takes no other: a number must be in its shortest
// form, and nothing may be left over.
package codec

import (
	"encoding/binary"
	"math"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// AppendBytes appends a byte string behind its length.
func AppendBytes[S ~[]byte | ~string](b []byte, s S) []byte {
	return append(binary.AppendUvarint(b, uint64(len(s))), s...)
}

// Flag returns the flag if it is set, else 0.
func Flag(flag byte, set bool) byte {
	if set {
		return flag
	}
	return 0
}

// AppendBool appends a truth value.
func AppendBool(b []byte, v bool) []byte {
	return append(b, Flag(1, v))
}

// AppendNumbers appends numbers.
func AppendNumbers(b []byte, numbers ...uint64) []byte {
	for _, n := range numbers {
		b = binary.AppendUvarint(b, n)
	}
	return b
}

// AppendList appends the length of a list and its elements.
func AppendList[T any](b []byte, list []T, one func([]byte, *T) []byte) []byte {
	b = binary.AppendUvarint(b, uint64(len(list)))
	for i := range list {
		b = one(b, &list[i])
	}
	return b
}

// Reader reads bytes from front to back. It remembers the first failure, after which every
// method returns a zero value, so that callers check once, with End. Byte slices that it
// returns alias its input.
type Reader struct {
	b   []byte
	err *fault.Error
}

// NewReader returns a Reader of b.
func NewReader(b []byte) Reader { return Reader{b: b} }

// Fail records why the input does not parse, unless an earlier failure stands.
func (r *Reader) Fail(format string, args ...any) {
	if r.err == nil {
		r.err = fault.New(fault.Corrupt, format, args...)
	}
	r.b = nil
}

// Failed says whether something did not parse.
func (r *Reader) Failed() bool { return r.err != nil }

// Len returns how many bytes are left.
func (r *Reader) Len() int { return len(r.b) }

// End returns nil if the whole input was read without a failure. Its error names the thing that
// was read, for example "a command". Its kind is Corrupt, or Unimplemented if Format failed.
func (r *Reader) End(what string) error {
	if r.err == nil && len(r.b) != 0 {
		r.Fail("%d bytes are left over", len(r.b))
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

// Format reads the format version of a record, for example "a command", and fails unless
// this binary knows it.
func (r *Reader) Format(known byte, what string) {
	if f := r.Byte(); r.err == nil && f != known {
		r.b, r.err = nil, UnknownFormat(f, known, what)
	}
}

// UnknownFormat returns the error of a record whose format version this binary does not know.
func UnknownFormat(format, known byte, what string) *fault.Error {
	return fault.New(fault.Unimplemented, "%s has format %d, this binary reads %d", what, format, known).
		WithRemedy("run a version of Almanac that knows this format")
}

// Byte reads one byte.
func (r *Reader) Byte() byte {
	if len(r.b) == 0 {
		r.Fail("it is cut short")
		return 0
	}
	c := r.b[0]
	r.b = r.b[1:]
	return c
}

// Bool reads a truth value.
func (r *Reader) Bool() bool {
	c := r.Byte()
	if c > 1 {
		r.Fail("a truth value is %d", c)
	}
	return c == 1
}

// Uvarint reads a number.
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
		r.Fail("a number is cut short or too long")
		return 0
	}
	r.b = r.b[size:]
	return n
}

// Varint reads a number that may be negative.
func (r *Reader) Varint() int64 {
	n := r.Uvarint()
	return int64(n>>1) ^ -int64(n&1)
}

// Uint32 reads a number that must fit 32 bits.
func (r *Reader) Uint32() uint32 {
	n := r.Uvarint()
	if n > math.MaxUint32 {
		r.Fail("%d does not fit 32 bits", n)
		return 0
	}
	return uint32(n)
}

// Take reads n bytes.
func (r *Reader) Take(n uint64) []byte {
	if n > uint64(len(r.b)) {
		r.Fail("a byte string is longer than what is left")
		return nil
	}
	s := r.b[:n:n]
	r.b = r.b[n:]
	return s
}

// Bytes reads a byte string behind its length; an empty one is nil.
func (r *Reader) Bytes() []byte {
	n := r.Uvarint()
	if n == 0 {
		return nil
	}
	return r.Take(n)
}

// Text reads a string behind its length.
func (r *Reader) Text() string { return string(r.Bytes()) }

// Count reads the length of a list whose elements take at least size bytes each, so that a
// damaged length allocates no more than the input justifies.
func (r *Reader) Count(size int) int {
	n := r.Uvarint()
	if n > uint64(len(r.b)/size) {
		r.Fail("a list is longer than what is left")
		return 0
	}
	return int(n)
}

// Make reads the length of a list whose elements take at least size bytes each, and returns the
// list for the caller to fill; an empty one is nil. It suits elements that are not much larger in
// memory than in the input.
func Make[T any](r *Reader, size int) []T {
	n := r.Count(size)
	if n == 0 {
		return nil
	}
	return make([]T, n)
}

// maxPreallocated is how many elements of a list get memory before they are read; a longer
// list grows as it parses.
const maxPreallocated = 1024

// List reads a list whose elements take at least size bytes each; an empty one is nil.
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
