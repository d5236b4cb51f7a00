package txn_test

import (
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
	"github.com/almanacdb/almanac/internal/test/routertest"
)

// BenchmarkCoordinatorDied prepares transactions, as a node does that then dies, and reads a key of
// each at once. It reports how long the readers wait.
func BenchmarkCoordinatorDied(b *testing.B) {
	c := routertest.New(b, "m")
	at, err := c.Routers[0].FreshTimestamp(b.Context())
	if err != nil {
		b.Fatal(err)
	}
	waits := make([]time.Duration, b.N)
	b.ResetTimer()
	var wg sync.WaitGroup
	for i := range waits {
		wg.Go(func() {
			id := base.NewAttempt(base.TimestampAt(at.Millis()+60_000), 9, uint64(i)) // there is no such node
			low, high := "a"+strconv.Itoa(i), "z"+strconv.Itoa(i)
			var by base.RequestAttempt
			c.Routers[0].AssignRequestID(&by.Request)
			for _, msg := range twophase.NewCoordinator(id, at, nil, [][]mvcc.Write{{put(low, "5")}, {put(high, "5")}},
				nil).Begin() {
				p := msg.Body.(*twophase.Prewrite)
				if _, err := c.Routers[0].Propose(b.Context(), base.PointSpan(p.Anchor()),
					command.Header{Kind: command.KindPrewrite, RequestAttempt: by}, p); err != nil {
					b.Error(err)
					return
				}
			}
			begun := time.Now()
			reply, err := c.Routers[1].Read(b.Context(),
				wire.ReadRequest{Newest: true, Reads: []wire.Read{{Span: point(high)}}})
			if err != nil || len(reply.Results[0].KVs) != 1 {
				b.Errorf("%s is lost: %v", high, err)
			}
			waits[i] = time.Since(begun)
		})
	}
	wg.Wait()
	slices.Sort(waits)
	b.ReportMetric(float64(waits[b.N/2].Milliseconds()), "p50-ms")
	b.ReportMetric(float64(waits[b.N*99/100].Milliseconds()), "p99-ms")
}
