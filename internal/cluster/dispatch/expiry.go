package dispatch

import (
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// endIfExpired reports whether it is too late to deliver an event, and if so has the log end it.
// The caller must then take the item out of l.waiting.
func (l *partitionDispatcher) endIfExpired(r storage.Reader, it *item, ev *timeline.Event) (bool, error) {
	if !l.parent.Expires || it.replayed {
		return false, nil
	}
	var err error
	it.expiryMS, err = timeline.ExpiryMS(r, l.partition, l.group.Group, ev)
	if err != nil {
		return false, err
	}
	if it.expiryMS == 0 || l.nowMS <= it.expiryMS {
		return false, nil
	}
	l.endUndelivered(it)
	return true, nil
}

// expiresInMS returns the time that a delivery has left to start, or 0 if it has no limit.
func (it *item) expiresInMS(nowMS int64) int64 {
	if it.expiryMS == 0 {
		return 0
	}
	return max(it.expiryMS-nowMS, 1)
}
