package events

import (
	"testing"

	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A replica of the last release cannot decode the flag, so it must not reach the log too early.
func TestCancelIfPendingWaitsForFeatureLevel(t *testing.T) {
	g, _, _ := newGateway(t)
	topics := map[string]*catalogue.Topic{"t": {ID: 1, Partitions: 1}}
	ops := []Op{{Topic: "t", Cancel: []Ref{{Ref: timeline.Ref{MessageID: "pay"}}}, IfPending: true}}
	for _, level := range []uint32{command.CancelIfPendingLevel - 1, command.CancelIfPendingLevel} {
		g.store.Learn(store.Cluster{Level: level})
		items, err := g.items(t.Context(), base.RequestID{}, topics, ops)
		if err != nil || len(items) != 1 || items[0].IfPending != (level == command.CancelIfPendingLevel) {
			t.Errorf("at level %d the items are %+v, %v", level, items, err)
		}
	}
}
