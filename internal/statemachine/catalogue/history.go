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
	// MinHistory is the shortest allowed history, in ms. Long-running reads must finish within it.
	MinHistory History = 10 * 60 * 1000
	// maxHistory is the longest allowed history, in ms: about 1000 years.
	maxHistory History = 1 << 45
)

// startMS returns the start of the period in which the policy guarantees that all versions are
// retained. The result is in ms since 1970.
func (h History) startMS(nowMS int64) int64 {
	switch h {
	case HistoryForever:
		return 0
	case HistoryAuto:
		h = MinHistory
	}
	return nowMS - int64(h)
}

// Alter changes the history policy of a keyspace, which says how long old versions are retained.
//
// A longer retention period does not protect versions that the previous policy already allowed to
// be deleted. Even if those versions still exist, a range may delete them at any later time. Alter
// therefore records in SinceMS the time from which all versions are retained.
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
	return fault.New(fault.Invalid, "the history duration %v is too short or too long",
		time.Duration(min(max(h, -maxHistory), maxHistory))*time.Millisecond).
		WithRemedy("use `auto`, `forever`, or a duration of at least 10 minutes")
}
