package base

import "testing"

func TestLeadExpiryAgreesWithClockFor(t *testing.T) {
	for _, l := range []Lead{{}, {MS: 3, SinceMS: 20}, {MS: 15, SinceMS: 20}} {
		for startMS := range int64(30) {
			for keepMS := range int64(25) {
				at := l.Expiry(startMS, keepMS)
				if l.ClockFor(at, keepMS) < startMS+keepMS || l.ClockFor(at-1, keepMS) >= startMS+keepMS {
					t.Fatalf("%+v: data from %d with a lifetime of %d expires at %d", l, startMS, keepMS, at)
				}
			}
		}
	}
}

func TestLeadUpdated(t *testing.T) {
	const minute, nowMS = MaxLeadMS, 1000 * MaxLeadMS
	known := Lead{MS: 100 * minute, SinceMS: 900 * minute}
	for name, test := range map[string]struct {
		from   Lead
		leadMS int64
		want   Lead
	}{
		"a minute":  {Lead{}, minute, Lead{}},
		"a jump":    {Lead{}, minute + 1, Lead{minute + 1, nowMS}},
		"noise":     {known, 101 * minute, known},
		"two jumps": {known, 200 * minute, Lead{200 * minute, nowMS}},
		"shrinks":   {known, 50 * minute, Lead{50 * minute, known.SinceMS}},
		"ends":      {known, -5 * minute, Lead{}},
	} {
		if got := test.from.Updated(nowMS, nowMS-test.leadMS); got != test.want {
			t.Errorf("%s: the lead is %+v, want %+v", name, got, test.want)
		}
	}
}
