package timeline

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// These are the format versions of a partition's records. They are stored on disk and only
// increase. A range starts to write a new version only when all nodes can read it, as shown by the
// range's feature level.
const (
	eventFormat = 1
	metaFormat  = 1
	idFormat    = 1
	movedFormat = 1
	keyedFormat = 1
	groupFormat = 1
	partFormat  = 1
	retryFormat = 1
	deadFormat  = 1

	copiesFormat       = 1
	retryFormatUntaken = 2 // adds the number of deliveries that were prefetched but never processed
	retryFormatRound   = 3 // adds the round
	retryFormatDetails = 4 // adds RetryDetails

	checkpointFormat = 1

	intentFormat = 1
	lockFormat   = 1
	guardFormat  = 1
	endedFormat  = 1

	changesFormat = 1

	scheduleFormat  = 1
	planIndexFormat = 1

	jobRecordFormat = 1
	entryFormat     = 1

	jobRecordFormatWorkflow = 2 // adds the flags of a workflow
)

// appendEvent appends the stored value of an event. The fields are: format version, flags, original
// position (Handle), revision, message ID, ordering key, headers, payload, and the guard if there
// is one. The event's current position is stored in its key instead.
func appendEvent(b []byte, e *Event) []byte {
	b = AppendHandle(append(b, eventFormat, byte(e.Flags)), e.Handle, e.Position)
	b = binary.AppendUvarint(b, uint64(e.Revision))
	b = codec.AppendBytes(b, e.MessageID)
	b = codec.AppendBytes(b, e.OrderingKey)
	b = AppendHeaders(b, e.Headers)
	return AppendOnlyIf(codec.AppendBytes(b, e.Payload), e)
}

// AppendHandle appends an event's handle, which is the position at which the event was first
// published. The parameter `at` is the event's current position. If the two positions are equal,
// the handle takes only one byte.
func AppendHandle(b []byte, handle, at base.Position) []byte {
	if b = codec.AppendBool(b, handle != at); handle == at {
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
	e.MessageID, e.OrderingKey = r.Text(), r.Bytes()
	e.Headers = ReadHeaders(&r)
	e.Payload = r.Bytes()
	ReadOnlyIf(&r, &e)
	if err := r.End("an event"); err != nil {
		return Event{}, corruptRecord(err,
			"cannot decode the event at %v: its value is truncated or has an unknown format version", pos)
	}
	return e, nil
}

// corruptRecord wraps a decoding error as fault.Corrupt. Even an unknown format version counts as
// corruption, because nodes write a new format only after all nodes can read it (K12).
func corruptRecord(err error, format string, args ...any) error {
	return fault.Wrap(fault.Corrupt, err, format, args...)
}

// indexed reports whether an encoded event might have an entry in a secondary index. There are two
// such indexes: one by ordering key, and one for rescheduled events.
func indexed(policy *base.TopicPolicy, pos base.Position, value []byte) (bool, error) {
	if _, err := eventFlags(pos, value); err != nil || len(value) < 3 {
		return false, corruptRecord(err,
			"cannot decode the event at %v: its value is truncated or has an unknown format version", pos)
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

// appendMeta appends a partition's meta record.
func appendMeta(b []byte, m *Stats) []byte {
	b = codec.AppendNumbers(append(b, metaFormat), m.NextSeq, m.Minute, uint64(m.Buckets))
	b = codec.AppendPosition(appendSum(appendSum(b, m.Sum), m.Gone), m.Floor)
	if m.SignalBytes > 0 {
		b = binary.AppendUvarint(b, m.SignalBytes)
	}
	return b
}

func appendSum(b []byte, s Sum) []byte { return codec.AppendNumbers(b, s.Events, s.Bytes, s.Indexed) }

func readSum(r *codec.Reader) Sum {
	return Sum{Events: r.Uvarint(), Bytes: r.Uvarint(), Indexed: r.Uvarint()}
}

func decodeMeta(p base.PartitionID, value []byte) (Stats, error) {
	r := codec.NewReader(value)
	r.Format(metaFormat, "a partition's record")
	m := Stats{
		NextSeq: r.Uvarint(),
		Minute:  r.Uvarint(),
		Buckets: buckets(r.Uvarint()),
		Sum:     readSum(&r),
		Gone:    readSum(&r),
		Floor:   readPosition(&r),
	}
	m.SignalBytes = readOptionalSize(&r, r.Len() > 0)
	if err := r.End("a partition's record"); err != nil {
		return Stats{}, corruptRecord(err, "partition %v has a corrupt record", p)
	}
	return m, nil
}

// AppendPublished appends the result of publishing one event. The same encoding is used in command
// results and in the records that deduplicate requests.
func AppendPublished(b []byte, p *Published) []byte {
	b = append(b, byte(p.Outcome))
	if p.Outcome < OutcomeConflict {
		return appendLocated(b, &located{p.Position, p.Handle})
	}
	return codec.AppendFault(binary.AppendVarint(b, p.LastSeq), p.Rejection)
}

// ReadPublished decodes the result of publishing one event into p.
func ReadPublished(r *codec.Reader, p *Published) {
	p.Outcome = PublishOutcome(r.Byte())
	switch p.Outcome {
	case OutcomePublished, OutcomeDuplicate, OutcomeReplaced:
		at := readLocated(r)
		p.Position, p.Handle = at.now, at.handle
	case OutcomeConflict, OutcomeRejected:
		if p.LastSeq, p.Rejection = r.Varint(), r.Fault(); p.Rejection == nil {
			r.Fail("the result of a rejected event has no error")
		}
	default:
		r.Fail("an event has the unknown outcome %d", p.Outcome)
	}
}

// appendPublishResults appends the deduplication record for a Part (the events that one request
// adds to a batch). The record holds the result of each event.
func appendPublishResults(b []byte, results []Published) []byte {
	b = append(b, partFormat)
	for i := range results {
		b = AppendPublished(b, &results[i])
	}
	return b
}

// decodePublishResults decodes a record that appendPublishResults wrote. The record holds n
// results, which it appends to the slice `results`.
func decodePublishResults(p base.PartitionID, results []Published, n int, value []byte) ([]Published, error) {
	r := codec.NewReader(value)
	r.Format(partFormat, "a request's record")
	for range n {
		var a Published
		ReadPublished(&r, &a)
		results = append(results, a)
	}
	if err := r.End("a request's record"); err != nil {
		return nil, corruptRecord(err, "partition %v has a corrupt record", p)
	}
	return results, nil
}

// readPosition decodes an event's position. If the due time is negative, it records a decoding
// error in r.
func readPosition(r *codec.Reader) base.Position {
	pos := r.Position()
	if pos.DueMS < 0 {
		r.Fail("an event has the negative due time %d ms", pos.DueMS)
	}
	return pos
}

// appendGroup appends the record of a consumer group. It omits the group ID, which is part of the
// key. For a deleted group, it appends a tombstone: a record that ends after a Start field of 0.
func appendGroup(b []byte, g *Group) []byte {
	flags := codec.Flag(indexedFlag, g.Indexed) | codec.Flag(keptFlag, g.KeptBytes > 0) |
		codec.Flag(recordsFlag, g.RecordBytes > 0)
	b = append(b, groupFormat, byte(g.Start)|flags)
	if g.Deleted() {
		return b
	}
	b = codec.AppendPosition(binary.AppendUvarint(b, g.Generation), g.Cursor)
	b = codec.AppendNumbers(b, uint64(g.Acked), uint64(g.Retrying), g.Dead, g.NextDead, g.DeadBytes, g.Dropped)
	if g.KeptBytes > 0 {
		b = binary.AppendUvarint(b, g.KeptBytes)
	}
	if g.RecordBytes > 0 {
		b = binary.AppendUvarint(b, g.RecordBytes)
	}
	return AppendPolicy(b, &g.Policy)
}

// These flags share the byte of the start rule.
const (
	indexedFlag = 0x80 // stores Group.Indexed
	keptFlag    = 0x40 // the record has Group.KeptBytes
	recordsFlag = 0x20 // the record has Group.RecordBytes

	sizeFlags = keptFlag | recordsFlag
)

// readOptionalSize decodes a number that is omitted if it is 0.
func readOptionalSize(r *codec.Reader, present bool) uint64 {
	if !present {
		return 0
	}
	n := r.Uvarint()
	if n == 0 {
		r.Fail("an optional size must not be 0 when present")
	}
	return n
}

func decodeGroup(p base.PartitionID, id base.GroupID, value []byte) (Group, error) {
	r := codec.NewReader(value)
	r.Format(groupFormat, "a group's record")
	start := r.Byte()
	g := Group{Group: id, Start: StartRule(start &^ (indexedFlag | sizeFlags)), Indexed: start&indexedFlag != 0}
	if !g.Deleted() {
		g.Generation, g.Cursor = r.Uvarint(), readPosition(&r)
		g.Acked, g.Retrying, g.Dead, g.NextDead = r.Uint32(), r.Uint32(), r.Uvarint(), r.Uvarint()
		g.DeadBytes, g.Dropped = r.Uvarint(), r.Uvarint()
		g.KeptBytes = readOptionalSize(&r, start&keptFlag != 0)
		g.RecordBytes = readOptionalSize(&r, start&recordsFlag != 0)
		g.Policy = ReadPolicy(&r)
	} else if start&sizeFlags != 0 {
		r.Fail("a deleted group must not have sizes")
	}
	if err := r.End("a group's record"); err != nil {
		return Group{}, corruptRecord(err, "cannot decode group %d in partition %v", id, p)
	}
	return g, nil
}

// AppendStart appends a group's start position. Stored records and network messages both use this
// encoding.
func AppendStart(b []byte, s *Start) []byte {
	return codec.AppendPosition(append(b, byte(s.Rule)), s.Behind)
}

// ReadStart decodes a group's start position.
func ReadStart(r *codec.Reader) Start { return Start{Rule: StartRule(r.Byte()), Behind: r.Position()} }
