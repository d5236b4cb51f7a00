package cluster

import (
	"testing"
)

// Setting values and split keys are normalized before they are sent to a node.
func TestSettingAndKeyNormalization(t *testing.T) {
	for name, values := range map[string]map[string]string{
		"split-size": {
			"128MiB": "128", "1 GiB": "1024", "96": "96", "0": "0", "1000B": "1000b", "256Mi": "256", "64m": "64",
			"1G": "954",
		},
		"down-after": {"1d": "24h0m0s", "10m": "10m0s"},
		"balance":    {" ON": "on"},
	} {
		for value, want := range values {
			if got := settingText(name, value); got != want {
				t.Errorf("%s %q is sent as %q, want %q", name, value, got, want)
			}
		}
	}
	p := policy{at: []string{"g", " p", ""}}
	if cuts := p.splitKeys(); len(cuts) != 2 || string(cuts[1]) != "p" {
		t.Errorf("ranges begin at %q", cuts)
	}
}
