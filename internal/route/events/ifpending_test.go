package events

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func TestTransactionPassesIfPendingToItsItem(t *testing.T) {
	g, _, _ := newGateway(t)
	topics := map[string]*catalogue.Topic{"t": {ID: 1, Partitions: 1}}
	ops := []Op{{Topic: "t", Cancel: []Ref{{Ref: timeline.Ref{MessageID: "pay"}}}, IfPending: true}}
	items, err := g.items(t.Context(), base.RequestID{}, topics, ops)
	if err != nil || len(items) != 1 || !items[0].IfPending {
		t.Errorf("the items are %+v, %v", items, err)
	}
}
