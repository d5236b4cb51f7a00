package transport_test

import (
	"math/rand/v2"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/transport/transporttest"
	"github.com/almanacdb/almanac/internal/test/simnet"
)

// Every carrier passes the same conformance suite.
func TestCarriers(t *testing.T) {
	for _, c := range []transport.Carrier{transport.TCP, transport.GRPC, transport.HTTP} {
		t.Run(string(c), func(t *testing.T) { transporttest.RunCarrier(t, c) })
	}
}

func TestProxies(t *testing.T) {
	for _, c := range []transport.Carrier{transport.GRPC, transport.HTTP} {
		t.Run(string(c), func(t *testing.T) { transporttest.RunProxied(t, c) })
	}
}

// memory is a simulated network without faults.
type memory struct{ *simnet.Network }

func (m memory) Start(node base.NodeID, h transport.Handler) transport.Transport {
	return m.Attach(node, h)
}

func (m memory) Flow() {
	for m.Step() {
	}
}

func TestNetwork(t *testing.T) {
	transporttest.Run(t, func(*testing.T) transporttest.Net {
		n := simnet.New(rand.New(rand.NewPCG(1, 1)), clock.NewManual(0))
		n.SetDefault(simnet.Faults{Capacity: transporttest.Bound})
		return memory{n}
	})
}
