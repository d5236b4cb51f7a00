package node

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/statemachine/allocator"
)

func TestHeartbeatsSlowDownAsTheClusterGrows(t *testing.T) {
	for nodes := 1; nodes <= 1000; nodes++ {
		urgent, regular := heartbeatPauses(nodes)
		perSecond := func(pause time.Duration) float64 { return float64(nodes) / pause.Seconds() }
		switch {
		case nodes <= 30 && regular != heartbeatInterval:
			t.Fatalf("%d nodes pause for %v", nodes, regular)
		case nodes <= 100 && perSecond(regular) > 100.1, perSecond(urgent) > 1000.1:
			t.Fatalf("%d nodes send %.0f regular or %.0f urgent heartbeats per second",
				nodes, perSecond(regular), perSecond(urgent))
		case 3*regular > allocator.LeaseLength || urgent > regular:
			t.Fatalf("%d nodes pause for %v, or for %v before an urgent heartbeat", nodes, regular, urgent)
		}
	}
}
