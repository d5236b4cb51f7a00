package client

import (
	"math"
	"math/big"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client/internal/wire"
)

// No delay becomes shorter, and none becomes zero.
func TestDurationsRoundAwayFromZero(t *testing.T) {
	for d, want := range map[time.Duration]int64{
		0: 0, 1: 1, time.Millisecond: 1, time.Millisecond + 1: 2, time.Second: 1000,
		-1: -1, -time.Millisecond: -1, -time.Millisecond - 1: -2,
		math.MaxInt64: 9223372036855, math.MinInt64: -9223372036855,
	} {
		if got := wire.Millis(d); got != want {
			t.Errorf("%d ns: %d ms, want %d", d, got, want)
		}
	}
	for ms, want := range map[int64]time.Duration{
		0: 0, 7: 7 * time.Millisecond, math.MaxInt64: math.MaxInt64, 9223372036855: math.MaxInt64,
	} {
		if got := wire.Duration(ms); got != want {
			t.Errorf("%d ms: %s, want %s", ms, got, want)
		}
	}
}

// FuzzDueMillis compares wire.DueMillis with arithmetic that cannot overflow.
func FuzzDueMillis(f *testing.F) {
	f.Add(int64(1_800_000_000), int64(1))
	f.Add(int64(1<<63-62135596801), int64(999999999))
	f.Add(int64(math.MaxInt64), int64(0))
	f.Add(int64(math.MinInt64), int64(0))
	f.Add(int64(math.MaxInt64/1000), int64(999999999))
	f.Fuzz(func(t *testing.T, s, ns int64) {
		ns = (ns%1e9 + 1e9) % 1e9
		want := new(big.Int).Mul(big.NewInt(s), big.NewInt(1e9))
		want.Add(want, big.NewInt(ns+999_999)).Div(want, big.NewInt(1_000_000))
		switch {
		case want.Sign() <= 0:
			want.SetInt64(1)
		case s >= math.MaxInt64/1000:
			want.SetInt64(math.MaxInt64)
		}
		if got := wire.DueMillis(time.Unix(s, ns)); got != want.Int64() {
			t.Errorf("%d s and %d ns: %d, want %s", s, ns, got, want)
		}
	})
}

// The client rejects a publish with an invalid due time, and never publishes such an event as due
// immediately.
func TestPublishRejectsInvalidTimes(t *testing.T) {
	_, c := start(t)
	must[Topic](t)(c.Events.CreateTopic(t.Context(), "t", TopicOptions{}))
	for name, bad := range map[string]NewEvent{
		"never":            {Due: time.Unix(math.MaxInt64, 0)},
		"year 500,000,000": {Due: time.Date(500_000_000, 1, 1, 0, 0, 0, 0, time.UTC)},
		"a long delay":     {Delay: math.MaxInt64},
		"both":             {Due: time.Now(), Delay: time.Second},
	} {
		results, err := c.Events.Publish(t.Context(), "t", bad)
		if ReasonOf(err) != ReasonInvalid || len(results) != 1 || results[0].Err == nil {
			t.Errorf("%s: %v, %v", name, results, err)
		}
	}
}

// A time that overflows the millisecond range stays in the far future, and never becomes due
// immediately.
func TestDueMillisDoesNotOverflow(t *testing.T) {
	for name, c := range map[string]struct {
		due  time.Time
		want int64
	}{
		"the last time there is":    {time.Unix(1<<63-62135596801, 999999999), math.MaxInt64},
		"the last second":           {time.Unix(math.MaxInt64, 0), math.MaxInt64},
		"year 500,000,000":          {time.Date(500_000_000, 1, 1, 0, 0, 0, 0, time.UTC), math.MaxInt64},
		"year 292277026596":         {time.Date(292277026596, 12, 4, 15, 30, 7, 0, time.UTC), math.MaxInt64},
		"just below the greatest":   {time.UnixMilli(math.MaxInt64 - 1807).Add(-time.Second), math.MaxInt64 - 2807},
		"year 9999":                 {time.Date(9999, 12, 31, 23, 59, 59, 1, time.UTC), 253402300799001},
		"a nanosecond after":        {time.Unix(1_800_000_000, 1), 1_800_000_000_001},
		"a nanosecond before":       {time.Unix(1_800_000_000, 999_999_999), 1_800_000_001_000},
		"whole":                     {time.UnixMilli(1_800_000_000_123), 1_800_000_000_123},
		"1970":                      {time.Unix(0, 0), 1},
		"before 1970":               {time.Unix(-1, 999_999_999), 1},
		"long before 1970":          {time.Date(-290_000_000, 1, 1, 0, 0, 0, 0, time.UTC), 1},
		"the year before the first": {time.Time{}.Add(-time.Hour), 1},
	} {
		if got := (&NewEvent{Due: c.due}).proto().GetDueMs(); got != c.want {
			t.Errorf("%s: %d, want %d", name, got, c.want)
		}
	}
}
