package timeline

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// appendRetry appends the encoding of the retry entry e to b. It uses the oldest format that can
// store the entry. Older nodes never see a later one, because its field stays 0 until the range's
// feature level supports it.
func appendRetry(b []byte, e *Retry) []byte {
	format := byte(retryFormat)
	switch {
	case e.RetryDetails != RetryDetails{}:
		format = retryFormatDetails
	case e.Round > 0:
		format = retryFormatRound
	case e.Untaken > 0:
		format = retryFormatUntaken
	}
	b = codec.AppendNumbers(append(b, format), uint64(e.Deliveries), uint64(e.Failures), uint64(e.NotBeforeMS),
		e.KeyHash)
	b = codec.AppendBool(codec.AppendBytes(codec.AppendBytes(b, e.Error), e.Event), e.Replayed)
	if format >= retryFormatUntaken {
		b = binary.AppendUvarint(b, uint64(e.Untaken))
	}
	if format >= retryFormatRound {
		b = binary.AppendUvarint(b, uint64(e.Round))
	}
	if format == retryFormatDetails {
		b = codec.AppendNumbers(b, uint64(e.FailedMS), uint64(e.Overdue), e.IDHash)
		b = codec.AppendBool(b, e.Snoozed)
		b = codec.AppendBool(b, e.Kept)
	}
	return b
}

func decodeRetry(p base.PartitionID, pos base.Position, value []byte) (Retry, error) {
	r := codec.NewReader(value)
	format := byte(retryFormat)
	if len(value) > 0 && value[0] >= retryFormatUntaken && value[0] <= retryFormatDetails {
		format = r.Byte()
	} else {
		r.Format(retryFormat, "a retry entry")
	}
	e := Retry{
		Position:    pos,
		Deliveries:  r.Uint32(),
		Failures:    r.Uint32(),
		NotBeforeMS: int64(r.Uvarint()),
		KeyHash:     r.Uvarint(),
		Error:       r.Text(),
		Event:       r.Text(),
		Replayed:    r.Bool(),
	}
	if format >= retryFormatUntaken {
		e.Untaken = r.Uint32()
		if (e.Untaken == 0 && format == retryFormatUntaken) || e.Untaken > e.Deliveries {
			r.Fail("the retry entry counts %d deliveries that no application received, but that count must be "+
				"between 1 and the total number of deliveries (%d)", e.Untaken, e.Deliveries)
		}
	}
	if format >= retryFormatRound {
		round := r.Uint32()
		e.Round = uint16(round)
		if (round == 0 && format == retryFormatRound) || round >= AnyRound {
			r.Fail("the round %d is out of range", round)
		}
	}
	if format == retryFormatDetails {
		e.RetryDetails = RetryDetails{
			FailedMS: int64(r.Uvarint()), Overdue: r.Uint32(), IDHash: r.Uvarint(), Snoozed: r.Bool(), Kept: r.Bool(),
		}
		if e.RetryDetails == (RetryDetails{}) || e.Overdue > e.Failures {
			r.Fail("the details %+v are not valid for %d failures", e.RetryDetails, e.Failures)
		}
	}
	if e.NotBeforeMS < 0 {
		r.Fail("the retry time %d ms is negative", e.NotBeforeMS)
	}
	if err := r.End("a retry entry"); err != nil {
		return Retry{}, corruptRecord(err, "cannot decode the retry entry of the event at %v in partition %v", pos, p)
	}
	return e, nil
}
