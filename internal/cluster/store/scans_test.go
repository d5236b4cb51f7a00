package store

import (
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// A scan for another node waits for a slot like a local one, and that node receives the error
// before its call times out.
func TestScansOfOtherNodesWait(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, func(o *Options) { o.Limits.Scans = 1 })
	c.found()
	c.put("a", "1")
	m := c.leader(base.DefaultRange)
	read := func(r base.RangeID, span base.Span, within time.Duration) error {
		req := wire.ReadRequest{Local: true, Reads: []wire.Read{{Span: span}}}
		_, err := await(t, func(done func([]byte, error)) {
			m.peers.Call(1, wire.MethodRead, r, req.Append(nil), within, done)
		})
		return err
	}
	end, err := m.store.BeginScan(t.Context(), base.DefaultRange, 0)
	if err != nil {
		t.Fatal(err)
	}
	all := keys.KeyspaceSpan(base.DefaultKeyspace)
	if err := read(base.DefaultRange, all, 2*time.Second); fault.KindOf(err) != fault.Busy ||
		!strings.Contains(err.Error(), "1 at a time") {
		t.Errorf("a second scan: %v", err)
	}
	if err := read(base.DefaultRange, base.PointSpan(key("a")), patience); err != nil {
		t.Errorf("a read of one key: %v", err)
	}
	if err := read(base.SystemRange, keys.KeyspaceSpan(base.SystemKeyspace), patience); err != nil {
		t.Errorf("a scan of the catalogue: %v", err)
	}
	end()
	for range 2 {
		if err := read(base.DefaultRange, all, patience); err != nil {
			t.Errorf("a scan by itself: %v", err)
		}
	}
}
