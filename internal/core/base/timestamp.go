package base

import "fmt"

// Timestamp is a 64-bit hybrid timestamp: milliseconds since 1970 in the upper bits, and a counter
// in the lower LogicalBits bits. Timestamps are totally ordered, and only the timestamp oracle
// issues them. The etcd API calls them revisions.
type Timestamp uint64

// LogicalBits is the number of low bits of a Timestamp that hold its logical counter.
const LogicalBits = 18

// MaxTimestamp is the highest valid timestamp. The etcd API requires that timestamps fit into a
// positive int64.
const MaxTimestamp = Timestamp(1<<63 - 1)

// TimestampStep is the distance between the timestamps that nodes use, all of which are multiples
// of it. A 64-bit float represents such a timestamp exactly until the year 2109, so JavaScript
// clients do not round a revision.
const TimestampStep = 128

// Floor returns the highest multiple of TimestampStep that is not above t.
func (t Timestamp) Floor() Timestamp { return t &^ (TimestampStep - 1) }

// Ceil returns the lowest multiple of TimestampStep that is not below t.
func (t Timestamp) Ceil() Timestamp { return (t + TimestampStep - 1).Floor() }

// PrintedFrom returns the aligned timestamp that a program may have printed as t, and whether there
// is one. JavaScript and jq hold a revision in a float, and print only the digits that identify the
// float, followed by zeros. A revision plus or minus one is odd, so it is never taken for such a
// number, but an unaligned revision of an old release can be.
func (t Timestamp) PrintedFrom() (Timestamp, bool) {
	if t%TimestampStep == 0 || t%10 != 0 || t > MaxTimestamp {
		return t, false
	}
	if held := Timestamp(float64(t)); held%TimestampStep == 0 && held <= MaxTimestamp {
		return held, true
	}
	return t, false
}

// TimestampAt returns the lowest timestamp within the millisecond ms, which is counted from 1970.
func TimestampAt(ms int64) Timestamp { return Timestamp(ms) << LogicalBits }

// Millis returns the milliseconds since 1970.
func (t Timestamp) Millis() int64 { return int64(t >> LogicalBits) }

// Logical returns the timestamp's logical counter, which orders timestamps within one millisecond.
func (t Timestamp) Logical() uint32 { return uint32(t & (1<<LogicalBits - 1)) }

// String formats the timestamp for logs, as MILLISECONDS.COUNTER.
func (t Timestamp) String() string { return fmt.Sprintf("%d.%d", t.Millis(), t.Logical()) }
