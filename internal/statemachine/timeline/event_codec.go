package timeline

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// appendEvent appends the stored value of an event. The fields are: format version, flags, original
// position (Handle), revision, message ID, ordering key, headers, payload, the guard if there is
// one, and a replacement's predecessors. The event's current position is stored in its key instead.
func appendEvent(b []byte, e *Event) []byte {
	b = AppendHandle(append(b, eventFormat, byte(e.Flags)), e.Handle, e.Position)
	b = binary.AppendUvarint(b, uint64(e.Revision))
	b = codec.AppendBytes(b, e.MessageID)
	b = codec.AppendBytes(b, e.OrderingKey)
	b = AppendHeaders(b, e.Headers)
	b = AppendOnlyIf(codec.AppendBytes(b, e.Payload), e)
	if e.Flags&FlagReplacement == 0 {
		return b
	}
	b = binary.AppendUvarint(b, uint64(len(e.Predecessors)))
	for _, pos := range e.Predecessors {
		b = codec.AppendPosition(b, pos)
	}
	return b
}

// AppendHandle appends an event's handle, which is the position at which the event was first
// published. The parameter `at` is the event's current position. If the two positions are equal,
// the handle takes only one byte.
func AppendHandle(b []byte, handle, at base.Position) []byte {
	b = codec.AppendBool(b, handle != at)
	if handle == at {
		return b
	}
	return codec.AppendPosition(b, handle)
}

// ReadHandle decodes the output of AppendHandle, and returns the position at which the event was
// first published. The parameter `at` is the event's current position.
func ReadHandle(r *codec.Reader, at base.Position) base.Position {
	if !r.Bool() {
		return at
	}
	handle := r.Position()
	if handle == at {
		r.Fail("an event is encoded as moved, but its original position equals its current position")
	}
	return handle
}

func appendLocated(b []byte, at *located) []byte {
	return AppendHandle(codec.AppendPosition(b, at.now), at.handle, at.now)
}

func readLocated(r *codec.Reader) located {
	now := readPosition(r)
	return located{now, ReadHandle(r, now)}
}

// AppendHeaders appends an event's headers. Stored records and network messages both use this
// encoding.
func AppendHeaders(b []byte, headers []Header) []byte {
	b = binary.AppendUvarint(b, uint64(len(headers)))
	for i := range headers {
		b = codec.AppendBytes(codec.AppendBytes(b, headers[i].Name), headers[i].Value)
	}
	return b
}

// ReadHeaders decodes an event's headers. It returns nil if there are none.
func ReadHeaders(r *codec.Reader) []Header { return readHeadersAfter(r, nil) }

// readHeadersAfter reuses the names of the previous event's headers, which are usually the same.
func readHeadersAfter(r *codec.Reader, previous []Header) []Header {
	headers := codec.Make[Header](r, 2)
	for i := range headers {
		name := r.Bytes()
		if i < len(previous) && previous[i].Name == string(name) {
			headers[i].Name = previous[i].Name
		} else {
			headers[i].Name = string(name)
		}
		headers[i].Value = r.Bytes()
	}
	return headers
}

// decodeEvent decodes the stored value of the event at pos. The byte slices in the result share
// memory with the argument `value`. Empty slices are returned as nil.
func decodeEvent(pos base.Position, value []byte) (Event, error) {
	r := codec.NewReader(value)
	r.Format(eventFormat, "an event")
	e := Event{Position: pos, Flags: Flags(r.Byte())}
	e.Handle = ReadHandle(&r, pos)
	e.Revision = base.Timestamp(r.Uvarint())
	e.MessageID = r.Text()
	e.OrderingKey = r.Bytes()
	e.Headers = ReadHeaders(&r)
	e.Payload = r.Bytes()
	ReadOnlyIf(&r, &e)
	if e.Flags&FlagReplacement != 0 {
		e.Predecessors = codec.Make[base.Position](&r, 2)
		for i := range e.Predecessors {
			e.Predecessors[i] = readPosition(&r)
		}
	}
	if err := r.End("an event"); err != nil {
		return Event{}, corruptRecord(err,
			"cannot decode the event at %v: its value is truncated or has an unknown format version", pos)
	}
	return e, nil
}

// indexed reports whether an encoded event might have an entry in a secondary index. There are two
// such indexes: one by ordering key, and one for rescheduled events.
func indexed(policy *base.TopicPolicy, pos base.Position, value []byte) (bool, error) {
	_, err := eventFlags(pos, value)
	if err != nil {
		return false, err
	}
	if len(value) < 3 {
		return false, fault.New(fault.Corrupt, "cannot decode the event at %v: its value is truncated", pos)
	}
	return policy.KeyIndex || value[2] != 0, nil
}

// eventFlags returns the flags from an event's encoded value, without decoding the rest.
func eventFlags(pos base.Position, value []byte) (Flags, error) {
	if len(value) < 2 || value[0] != eventFormat {
		return 0, fault.New(fault.Corrupt,
			"cannot decode the event at %v: its value is truncated or has an unknown format version", pos)
	}
	return Flags(value[1]), nil
}

// MaxEncodedBytes returns an upper bound on the bytes that AppendNewEvent appends.
func (e *NewEvent) MaxEncodedBytes() int {
	lengths := 5 + 2*len(e.Headers)
	const numbers, flagBytes = 4, 1
	return e.Contents() + lengths*binary.MaxVarintLen32 + numbers*binary.MaxVarintLen64 + flagBytes
}

// AppendNewEvent appends the encoding of e to b. ReadNewEvent decodes it.
func AppendNewEvent(b []byte, e *NewEvent) []byte {
	b = codec.AppendBytes(b, e.MessageID)
	b = codec.AppendBytes(b, e.OrderingKey)
	b = AppendHeaders(b, e.Headers)
	b = codec.AppendBytes(b, e.Payload)
	b = binary.AppendVarint(binary.AppendVarint(b, e.DueMS), e.DelayMS)
	flags := codec.Flag(flagReplace, e.Replace) | codec.Flag(flagExpects, e.Expects) |
		codec.Flag(flagLimited, e.RetryAfterMS != 0) | codec.Flag(flagGuarded, len(e.OnlyIf) > 0) |
		codec.Flag(flagUnique, e.UniqueWhileUnfinished)
	b = append(b, flags)
	if e.Expects {
		b = binary.AppendVarint(b, e.LastSeq)
	}
	if e.RetryAfterMS != 0 {
		b = binary.AppendVarint(b, e.RetryAfterMS)
	}
	if len(e.OnlyIf) > 0 {
		b = codec.AppendBytes(b, e.OnlyIf)
	}
	return b
}

// Flags in the encoding of a NewEvent. The values are stored on disk; never renumber them.
const (
	flagReplace = 1 << iota
	flagExpects
	flagLimited
	flagGuarded
	flagUnique
)

// ReadNewEvent reads an event that AppendNewEvent appended. Its byte slices alias the Reader's
// input. The headers of the previous event in a list, if any, save allocations.
func ReadNewEvent(r *codec.Reader, e *NewEvent, previous []Header) {
	e.MessageID = r.Text()
	e.OrderingKey = r.Bytes()
	e.Headers = readHeadersAfter(r, previous)
	e.Payload = r.Bytes()
	e.DueMS = r.Varint()
	e.DelayMS = r.Varint()
	flags := r.Byte()
	if flags > flagReplace|flagExpects|flagLimited|flagGuarded|flagUnique {
		r.Fail("an event has the unknown flags %x", flags)
	}
	e.Replace = flags&flagReplace != 0
	e.UniqueWhileUnfinished = flags&flagUnique != 0
	e.Expects = flags&flagExpects != 0
	if e.Expects {
		e.LastSeq = r.Varint()
	}
	if flags&flagLimited != 0 {
		e.RetryAfterMS = r.Varint()
		if e.RetryAfterMS == 0 {
			r.Fail("a rate-limited event has a retry delay of 0")
		}
	}
	if flags&flagGuarded != 0 {
		e.OnlyIf = r.Bytes()
		if len(e.OnlyIf) == 0 {
			r.Fail("an event has an empty guard")
		}
	}
}

// AppendRef appends the encoding of ref to b. A reference by ID has no position, so its KeyDigest
// takes the place of the sequence number. Earlier releases ignore that. Undoes is a time of 1.
func AppendRef(b []byte, ref *Ref) []byte {
	pos := ref.Position
	if ref.KeyDigest != 0 {
		pos = base.Position{Seq: ref.KeyDigest}
	}
	if ref.Undoes {
		pos.DueMS = 1
	}
	return codec.AppendPosition(codec.AppendBytes(b, ref.MessageID), pos)
}

// ReadRef decodes a reference to an event.
func ReadRef(r *codec.Reader, ref *Ref) {
	ref.MessageID = r.Text()
	ref.Position = r.Position()
	if ref.MessageID != "" && (ref.Position.DueMS == 0 || ref.Position.DueMS == 1) {
		ref.KeyDigest = ref.Position.Seq
		ref.Undoes = ref.Position.DueMS == 1
		ref.Position = base.Position{}
	}
}

func readRef(r *codec.Reader) (ref Ref) {
	ReadRef(r, &ref)
	return ref
}
