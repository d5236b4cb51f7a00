package timeline

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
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
	jobRecordFormatFlags    = 3 // has a byte of flags, which announce further fields
	entryFormatStart        = 2 // adds the start of a signal
)

// These formats require KeyedIDLevel.
const (
	metaFormatKeyed   = 2 // adds the set of keyed buckets
	idFormatDescribed = 2 // adds the task, the origin, and whether the job is cancelled or expires
)

// appendMeta appends a partition's meta record.
func appendMeta(b []byte, m *Stats) []byte {
	if keyed := m.Buckets[1]; keyed != 0 {
		b = codec.AppendNumbers(append(b, metaFormatKeyed), keyed)
	} else {
		b = append(b, metaFormat)
	}
	b = codec.AppendNumbers(b, m.NextSeq, m.Minute, m.Buckets[0])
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
	var keyed uint64
	if len(value) > 0 && value[0] == metaFormatKeyed {
		r.Byte()
		keyed = readOptionalSize(&r, true)
	} else {
		r.Format(metaFormat, "a partition's record")
	}
	m := Stats{
		NextSeq: r.Uvarint(),
		Minute:  r.Uvarint(),
		Buckets: buckets{r.Uvarint(), keyed},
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
		p.Position = at.now
		p.Handle = at.handle
	case OutcomeConflict, OutcomeRejected:
		p.LastSeq = r.Varint()
		p.Rejection = r.Fault()
		if p.Rejection == nil {
			r.Fail("the result of a rejected event has no error")
		}
	default:
		r.Fail("an event has the unknown outcome %d", p.Outcome)
	}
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
