package events

import (
	"testing"

	"github.com/almanacdb/almanac/internal/cluster/store"
)

// AtLevel returns a gateway that uses g's cluster, but knows only the given feature level.
func (g *Gateway) AtLevel(t *testing.T, level uint32) *Gateway {
	other, _, _ := newGateway(t)
	other.store.Learn(store.Cluster{Level: level})
	other.router = g.router
	return other
}
