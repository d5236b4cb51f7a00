package base

import (
	"strconv"
	"testing"
)

func TestPrintedFromRecoversOnlyPrintedFloats(t *testing.T) {
	for _, ms := range []int64{1_798_000_000_000, 2_300_000_000_000} { // the spacing of floats doubles in 2039
		for i := range Timestamp(1000) {
			at := TimestampAt(ms) + i*TimestampStep
			shortest, _ := strconv.ParseUint(strconv.FormatFloat(float64(at), 'f', -1, 64), 10, 64)
			for _, printed := range []Timestamp{Timestamp(shortest), (at + 5) / 10 * 10} {
				if got, ok := printed.PrintedFrom(); got != at || ok != (printed != at) {
					t.Fatalf("%d was printed as %d, which became %d, %v", at, printed, got, ok)
				}
			}
			for _, exact := range []Timestamp{at - 1, at, at + 1} {
				if got, ok := exact.PrintedFrom(); got != exact || ok {
					t.Fatalf("%d became %d", exact, got)
				}
			}
		}
	}
	for _, exact := range []Timestamp{0, 10, 130, MaxTimestamp - 7, MaxTimestamp + 3, 1<<64 - 6} {
		if got, ok := exact.PrintedFrom(); got != exact || ok {
			t.Errorf("%d became %d", exact, got)
		}
	}
}
