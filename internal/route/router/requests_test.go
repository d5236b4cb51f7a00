package router_test

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/routertest"
)

// All attempts of a client's request have one effect and one result, whichever nodes receive them
// (K10). The time in the request ID must be at most 5 minutes old. If the oracle has not quite
// reached that time, the attempt waits.
func TestClientRetriesAreIdempotent(t *testing.T) {
	c := routertest.New(t, "m")
	now, err := c.Routers[0].FreshTimestamp(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	try := func(node int, ms int64, again bool) (base.Timestamp, int64, error) {
		by := base.RequestAttempt{Request: base.RequestID{Client: 7, Number: base.RequestNumberAt(ms)}, IsRetry: again}
		_, at, err := c.Routers[node].Txn(t.Context(), by, mvcc.OneOp(put("k", "v")))
		res, _, readErr := c.Routers[node].Range(t.Context(), []mvcc.Op{{Kind: mvcc.OpRange, Span: key("k")}}, 0, false)
		if readErr != nil || len(res[0].KVs) != 1 {
			t.Fatal(res, readErr)
		}
		return at, res[0].KVs[0].Version, err
	}
	near := now.Millis() + 100 // as after a change of the oracle
	first, version, err := try(0, near, false)
	if err != nil || version != 1 {
		t.Fatal(version, err)
	}
	if at, version, err := try(1, near, true); err != nil || at != first || version != 1 {
		t.Errorf("the second try got %d, not %d, and left version %d: %v", at, first, version, err)
	}
	for name, x := range map[string]struct {
		ms   int64
		want fault.Kind
	}{
		"future": {now.Millis() + time.Hour.Milliseconds(), fault.Invalid},
		"old":    {now.Millis() - 6*time.Minute.Milliseconds(), fault.UnknownOutcome},
	} {
		for node := range c.Routers {
			if _, version, err := try(node, x.ms, false); fault.KindOf(err) != x.want || version != 1 {
				t.Errorf("%s at node %d: version %d, %v", name, node+1, version, err)
			}
		}
	}
}
