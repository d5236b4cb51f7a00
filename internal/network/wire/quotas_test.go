package wire

import (
	"slices"
	"testing"
)

func TestOnlyUncountedKeyspacesKeepTheirPreviousState(t *testing.T) {
	previous := &Quotas{Full: []FullKeyspace{{ID: 1}, {ID: 2}}}
	sent := &Quotas{Full: []FullKeyspace{{ID: 2, Uncounted: true}, {ID: 3, Uncounted: true}, {ID: 4}}}
	if got := sent.After(previous).Full; !slices.Equal(got, []FullKeyspace{sent.Full[0], sent.Full[2]}) {
		t.Errorf("got %v", got)
	}
}
