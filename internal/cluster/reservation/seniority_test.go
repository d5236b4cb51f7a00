package reservation

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
)

// A key that is reserved without a break must not starve a write that reserves nothing.
func TestAllowAdmitsMuchOlderWrite(t *testing.T) {
	begunAt := func(ms int64) base.RequestID {
		return base.RequestID{Client: uint64(ms), Number: base.RequestNumberAt(ms)}
	}
	var ts Table
	key, holder := []base.Span{point(0)}, begunAt(10_000)
	ts.Take(1, Waiter{Reservation: Reservation{First: holder, Request: holder, Spans: key}, Done: func(error) {}})
	for write, allowed := range map[base.RequestID]bool{
		{}: false, begunAt(10_001): false, begunAt(9_000): false, begunAt(8_999): true,
	} {
		if err := ts.Allow(1, write, key); (err == nil) != allowed {
			t.Errorf("a write that began at %d ms: %v", write.Since().Millis(), err)
		}
	}
}
