package catalogue

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// History is a keyspace's retention period for old MVCC versions, in milliseconds. For each
// version, the period starts when a newer version of its key is written. History values are stored
// on disk and appear in the API.
type History int64

const (
	// HistoryForever retains old versions until a client compacts the keyspace. Keyspaces that were
	// created by earlier versions of Almanac have this policy.
	HistoryForever History = 0
	// HistoryAuto retains old versions for a day, or for a shorter time if they take much space.
	HistoryAuto History = -1
	// MinHistory is the shortest allowed retention period, in ms. A long-running read must finish
	// within this time.
	MinHistory History = 10 * 60 * 1000
	// maxHistory is the longest allowed retention period, in ms. It is about 1000 years.
	maxHistory History = 1 << 45
)

// startMS returns the time, in ms since 1970, from which the policy guarantees to retain all
// versions.
func (h History) startMS(nowMS int64) int64 {
	switch h {
	case HistoryForever:
		return 0
	case HistoryAuto:
		h = MinHistory
	}
	return nowMS - int64(h)
}

// Alter changes how long a keyspace retains old versions.
//
// A longer retention period does not protect versions that had already expired under the old
// policy. They might still exist, but a range can delete them at any time. Alter therefore sets
// SinceMS to the time from which the history is complete.
func (k *Keyspace) Alter(h History, nowMS int64) {
	since := max(k.SinceMS, k.History.startMS(nowMS))
	if k.History, k.SinceMS = h, since; since <= h.startMS(nowMS) {
		k.SinceMS = 0
	}
}

// Check returns an error if the history policy is out of range.
func (h History) Check() error {
	if h == HistoryForever || h == HistoryAuto || h >= MinHistory && h <= maxHistory {
		return nil
	}
	return fault.New(fault.Invalid, "the history duration %v is out of range",
		time.Duration(min(max(h, -maxHistory), maxHistory))*time.Millisecond).
		WithRemedy("use `auto`, `forever`, or a duration of at least 10 minutes")
}
