package catalogue

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// History says for how many milliseconds a keyspace keeps versions of keys after newer ones have
// replaced them. On disk and in the API.
type History int64

const (
	// HistoryForever keeps them until somebody compacts the keyspace. Those of earlier versions of
	// Almanac have it.
	HistoryForever History = 0
	// HistoryAuto keeps them for a day, or for less if they take much space.
	HistoryAuto History = -1
	// MinHistory is the shortest history, in ms: reads that take long must end within it.
	MinHistory History = 10 * 60 * 1000
	// maxHistory is the longest, in ms: about 1000 years.
	maxHistory History = 1 << 45
)

// startMS returns the time from which on a history has all versions, in ms since 1970.
func (h History) startMS(nowMS int64) int64 {
	switch h {
	case HistoryForever:
		return 0
	case HistoryAuto:
		h = MinHistory
	}
	return nowMS - int64(h)
}

// Alter gives a keyspace another history. A range may yet apply a horizon that the one before
// allowed, however late: so a longer history is complete only from where that one began.
func (k *Keyspace) Alter(h History, nowMS int64) {
	since := max(k.SinceMS, k.History.startMS(nowMS))
	if k.History, k.SinceMS = h, since; since <= h.startMS(nowMS) {
		k.SinceMS = 0
	}
}

// Check refuses histories that no keyspace can have.
func (h History) Check() error {
	if h == HistoryForever || h == HistoryAuto || h >= MinHistory && h <= maxHistory {
		return nil
	}
	return fault.New(fault.Invalid, "a keyspace can't keep its history for %v",
		time.Duration(min(max(h, -maxHistory), maxHistory))*time.Millisecond).
		WithRemedy("use 10 minutes or more, auto or forever")
}
