package cluster

import "testing"

func TestHistoryFlagParsing(t *testing.T) {
	for typed, want := range map[string]history{
		"auto": -1, " Forever ": 0, "10min": 600_000, "PT1H": 3_600_000, "2 Days": 172_800_000, "36H": 129_600_000,
	} {
		var h history
		if err := h.Set(typed); err != nil || h != want {
			t.Errorf("%q is %d, %v, not %d", typed, h, err, want)
		}
	}
	for _, typed := range []string{"", "0", "-1h", "never", "1 month", "12m"} {
		var h history
		if err := h.Set(typed); err == nil {
			t.Errorf("%q is %v", typed, &h)
		}
	}
}
