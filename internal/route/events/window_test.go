package events

import (
	"testing"
	"testing/synctest"

	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// A leader of the last release cannot decode a session with a window.
func TestCheckWindowsWaitsForFeatureLevel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, _, _ := newGateway(t)
		g.store.Learn(store.Cluster{Level: command.SessionWindowLevel - 1})
		if err := g.CheckWindows(t.Context()); fault.KindOf(err) != fault.Unimplemented {
			t.Error(err)
		}
		g.store.Learn(store.Cluster{Level: command.SessionWindowLevel})
		if err := g.CheckWindows(t.Context()); err != nil {
			t.Error(err)
		}
	})
}
