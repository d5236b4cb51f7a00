package catalogue

import "testing"

// When a keyspace's history is lengthened, the keyspace records since when it is complete, because
// earlier versions may already be due for garbage collection. The mark is cleared once the new
// history no longer reaches back that far.
func TestAlterRecordsStartOfLongerHistory(t *testing.T) {
	const minute, hour, now = 60 * 1000, 60 * 60 * 1000, 1_800_000_000_000
	k := Keyspace{History: HistoryAuto}
	for _, x := range []struct {
		at    int64
		to    History
		since int64
	}{
		{now, HistoryForever, now - 10*minute},
		{now + hour, 30 * minute, 0},
		{now + hour, 2 * hour, now + 30*minute},
		{now + hour + minute, HistoryForever, now + 30*minute},
		{now + 9*hour, hour, 0},
		{now + 9*hour, HistoryAuto, 0},
	} {
		if k.Alter(x.to, x.at); k.History != x.to || k.SinceMS != x.since {
			t.Fatalf("at %d it changes to %d, and is %d since %d, not since %d",
				x.at-now, x.to, k.History, k.SinceMS-now, x.since-now)
		}
	}
}
