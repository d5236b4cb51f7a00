package cronos

import "github.com/almanacdb/almanac/internal/core/fault"

// A client asks for the end of a partition without naming a topic, and each topic has its own
// offsets. It therefore gets a time offset, which stands for the oracle's current millisecond. An
// event that is published later is never due before that millisecond (K3, E3).
const (
	// minTimeOffset is above every real offset.
	minTimeOffset = 1 << 40
	// offsetsPerMS spaces the time offsets, so that one with which a client has calculated can be
	// recognized. It is prime, so no round number is a multiple of it, and small enough that a
	// 64-bit float holds a time offset exactly until 2039.
	offsetsPerMS = 4093
)

func timeOffset(ms int64) int64 { return ms * offsetsPerMS }

// timeOfOffset is the inverse of timeOffset. It returns false for a real offset.
func timeOfOffset(offset int64) (ms int64, ok bool) {
	return offset / offsetsPerMS, offset >= minTimeOffset
}

// checkStartOffset rejects a request such as "the last five events", which would otherwise silently
// omit them.
func checkStartOffset(offset int64) error {
	if ms, ok := timeOfOffset(offset); ok && offset != timeOffset(ms) {
		return fault.New(fault.Invalid, "start_offset %d is neither a real offset nor a result of SeekLatest", offset).
			WithRemedy("pass last_offset + 1 of GetPartition unchanged, because it stands for a time; " +
				"to read recent events, replay by time")
	}
	return nil
}
