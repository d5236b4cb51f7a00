// Package protodecode decodes the protobuf requests of clients.
//
// The protobuf library allocates every nested message, string and byte slice separately, which is
// about 15 allocations for an event with three headers. For batches of events, this package reads
// the common fields itself, and lets the events share their allocations. It passes every other
// field and message to the library, so a new field of the API needs no change here.
package protodecode

import (
	"errors"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/api/cronosdb"
)

// Unmarshal is equivalent to proto.Unmarshal, and likewise keeps no reference to b. The events of a
// batch share memory, so a caller that keeps an event or its payload keeps the whole batch.
func Unmarshal(b []byte, m proto.Message) error {
	var d decoder
	switch m := m.(type) {
	case *almanacv1.StreamRequest:
		m.Reset()
		d.streamRequest(b, m)
	case *almanacv1.PublishRequest:
		m.Reset()
		d.publishRequest(b, m)
	case *cronosdb.PublishBatchRequest:
		m.Reset()
		d.cronosBatch(b, m)
	default:
		return proto.Unmarshal(b, m)
	}
	return d.err
}

var (
	errMalformed   = errors.New("the protobuf encoding is malformed")
	errInvalidUTF8 = errors.New("a string field contains invalid UTF-8")
)

// A field's tag is its number, shifted left by three bits, and one of these wire types.
const (
	varint    = uint64(protowire.VarintType)
	delimited = uint64(protowire.BytesType)
)

// field is a cursor over the fields of an encoded message.
type field struct {
	message    []byte
	start, end int // the current field's bounds in the message, including its tag
	tag        uint64
	value      uint64 // the value of a varint, or the length of a delimited field
}

// bytes returns the contents of a delimited field. Appending to them cannot overwrite the message.
func (f *field) bytes() []byte { return f.message[f.end-int(f.value) : f.end : f.end] }

// decoder decodes one request. After an error, it finds no more fields.
type decoder struct {
	err   error
	names [8]string // the first distinct results of name
}

// next advances f, and reports whether there is another field.
func (d *decoder) next(f *field) bool {
	b := f.message[f.end:]
	if len(b) == 0 || d.err != nil {
		return false
	}
	f.start = f.end
	if isShortDelimited(b) {
		f.tag = uint64(b[0])
		f.value = uint64(b[1])
		f.end += 2 + int(b[1])
		return true
	}
	tag, tagBytes := protowire.ConsumeVarint(b)
	number, kind := protowire.DecodeTag(tag)
	if tagBytes < 0 || !number.IsValid() {
		d.err = errMalformed
		return false
	}
	var valueBytes int
	switch kind {
	case protowire.VarintType:
		f.value, valueBytes = protowire.ConsumeVarint(b[tagBytes:])
	case protowire.BytesType:
		var contents []byte
		contents, valueBytes = protowire.ConsumeBytes(b[tagBytes:])
		f.value = uint64(len(contents))
	default:
		valueBytes = protowire.ConsumeFieldValue(number, kind, b[tagBytes:])
	}
	if valueBytes < 0 {
		d.err = errMalformed
		return false
	}
	f.tag = tag
	f.end += tagBytes + valueBytes
	return true
}

// isShortDelimited reports whether b starts with a valid delimited field whose tag and length take
// one byte each. Most fields do.
func isShortDelimited(b []byte) bool {
	if len(b) < 2 || b[0] >= 0x80 || b[1] >= 0x80 {
		return false
	}
	return b[0]>>3 != 0 && uint64(b[0]&7) == delimited && int(b[1]) <= len(b)-2
}

// count returns how many fields of a message have the tag.
func (d *decoder) count(message []byte, tag uint64) int {
	n := 0
	f := field{message: message}
	for d.next(&f) {
		if f.tag == tag {
			n++
		}
	}
	return n
}

// delegate lets the library decode the current field into m. Protobuf defines a message as the
// result of merging its fields in order, so this is right for any field.
func (d *decoder) delegate(f *field, m proto.Message) {
	// AllowPartial skips the search for missing required fields, which proto3 does not have.
	d.err = proto.UnmarshalOptions{Merge: true, AllowPartial: true}.Unmarshal(f.message[f.start:f.end], m)
}

// text returns the value of a string field.
func (d *decoder) text(f *field) string {
	if !utf8.Valid(f.bytes()) {
		d.err = errInvalidUTF8
	}
	return string(f.bytes())
}

// name is like text, but interns the string. It suits the names that most events of a batch repeat.
func (d *decoder) name(f *field) string {
	for i := range d.names {
		if d.names[i] == "" {
			d.names[i] = d.text(f)
		}
		if d.names[i] == string(f.bytes()) {
			return d.names[i]
		}
	}
	return d.text(f)
}

// slab allocates the elements of repeated fields together.
type slab[T any] struct {
	values   []T
	pointers []*T
}

func newSlab[T any](n int) slab[T] { return slab[T]{make([]T, n), make([]*T, 0, n)} }

// add returns a new element of the current list.
func (s *slab[T]) add() *T {
	element := &s.values[0]
	s.values = s.values[1:]
	s.pointers = append(s.pointers, element)
	return element
}

// finish returns the current list, and starts the next one.
func (s *slab[T]) finish() []*T {
	n := len(s.pointers)
	list := s.pointers[:n:n]
	s.pointers = s.pointers[n:]
	return list
}
