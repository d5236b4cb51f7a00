package events

import "testing"

func TestRateFlagParsesAndPrints(t *testing.T) {
	for text, want := range map[string]string{
		"100": "100/s", "0": "0", "0/m": "0", "30/m": "30/m", "0.5": "30/m", "120/m": "2/s", "1/h": "1/h", "7/d": "7/d",
	} {
		var f rateFlag
		if err := f.Set(text); err != nil || f.String() != want {
			t.Errorf("%s: got %s, want %s: %v", text, f.String(), want, err)
		}
	}
	for _, text := range []string{"", "-1", "/m", "NaN", "Inf", "0x10", "5/week", "1/m/m", "1.2.3"} {
		if new(rateFlag).Set(text) == nil {
			t.Errorf("%q is accepted", text)
		}
	}
}
