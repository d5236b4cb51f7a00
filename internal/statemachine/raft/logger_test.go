package raft

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// A panic in upstream is an internal error, unless it was caused by a corrupt log.
func TestCorruptLogPanicsWithKindCorrupt(t *testing.T) {
	for want, cause := range map[fault.Kind]any{
		fault.Internal: 7,
		fault.Corrupt:  fault.New(fault.Corrupt, "entry 7 is missing"),
	} {
		func() {
			defer func() {
				if f, ok := recover().(*fault.Error); !ok || f.Kind != want || f.Range != 3 {
					t.Errorf("%v: panics with %v", cause, f)
				}
			}()
			(&logger{rangeID: 3}).Panicf("unexpected error (%v)", cause)
		}()
	}
}
