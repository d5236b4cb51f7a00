package replica

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/pebbleengine"
)

// TestSizeEstimateIsCachedAndExpires checks that an estimate is reused for a limited time.
func TestSizeEstimateIsCachedAndExpires(t *testing.T) {
	g := newRig(t, userRange)
	empty := g.r.Size(g.now)
	g.serve()
	g.append(base.EntryCommand, stamped(put("a", strings.Repeat("v", 1000)), 100))
	g.commit()
	if n := g.r.Size(g.now.Add(minSizeTTL - time.Millisecond)); n != empty {
		t.Errorf("%+v, not the %+v of a moment ago", n, empty)
	}
	if n := g.r.Size(g.now.Add(minSizeTTL)); n.Bytes < empty.Bytes+1000 {
		t.Errorf("%d bytes later, with 1000 more than %d", n.Bytes, empty.Bytes)
	}
}

// TestEmptyRangeHasNoSize checks that a range without keys uses nothing, although its neighbours'
// data lies in the same block.
func TestEmptyRangeHasNoSize(t *testing.T) {
	e, err := pebbleengine.Open("", pebbleengine.Options{FS: vfs.NewMem()})
	if err != nil {
		t.Fatal(err)
	}
	defer e.Close()
	b := e.NewBatch(false)
	for _, k := range []string{"a", "c"} {
		if err := b.Set(keys.AppendVersion(nil, []byte(k), 1), make([]byte, 100)); err != nil {
			t.Fatal(err)
		}
	}
	if err := errors.Join(b.Commit(false), e.Flush()); err != nil {
		t.Fatal(err)
	}
	usage := func(start, end string) (uint64, error) {
		n, _, err := diskUsage(e, base.Span{Start: []byte(start), End: []byte(end)}, keys.SpanFamilies)
		return n, err
	}
	if n, err := usage("b", "c"); n != 0 || err != nil {
		t.Errorf("an empty range uses %d bytes, %v", n, err)
	}
	if n, err := usage("a", "b"); n == 0 || err != nil {
		t.Errorf("a key uses %d bytes, %v", n, err)
	}
}

// TestSizeOfIdleRangeIsCachedLonger checks that an idle range's size is estimated less and less
// often, until the range is written.
func TestSizeOfIdleRangeIsCachedLonger(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	confirming, hour := 0, g.now.Add(time.Hour)
	for at := g.now; at < hour; at = g.r.Size(at).Until {
		confirming++
	}
	if confirming < 12 || confirming > 20 {
		t.Errorf("asked %d times in an hour", confirming)
	}
	g.append(base.EntryCommand, stamped(put("a", "value"), 100))
	g.commit()
	if until := g.r.Size(hour).Until; until > hour.Add(minSizeTTL) {
		t.Errorf("after a write, the size lasts for %v", until.Sub(hour))
	}
}

// estimateCounter counts the estimates of an engine.
type estimateCounter struct {
	engine.Engine
	estimates int
}

func (e *estimateCounter) DiskUsage(lower, upper []byte) (uint64, error) {
	e.estimates++
	return e.Engine.DiskUsage(lower, upper)
}

// The keys of the range are still in a memtable at its first estimate.
func TestSizeOfIdleRangeIsEstimatedOnlyWhereItHasData(t *testing.T) {
	stored, err := pebbleengine.Open("", pebbleengine.Options{FS: vfs.NewMem()})
	if err != nil {
		t.Fatal(err)
	}
	defer stored.Close()
	g, e := newRig(t, userRange), &estimateCounter{Engine: stored}
	g.r.opts.Engine = e
	b := e.NewBatch(false)
	g.must(errors.Join(b.Set(keys.AppendVersion(nil, key("a"), 1), make([]byte, 100)), b.Commit(false)))
	first := g.r.Size(g.now)
	g.must(e.Flush())
	e.estimates = 0
	if second := g.r.Size(first.Until); first.Bytes != 0 || second.Bytes == 0 || e.estimates != 1 {
		t.Errorf("the range has %d bytes, and then %d after %d estimates", first.Bytes, second.Bytes, e.estimates)
	}
}

// TestNodeIsNotifiedWhenServingChanges checks that the node does not have to poll for which ranges
// it serves.
func TestNodeIsNotifiedWhenServingChanges(t *testing.T) {
	g := newRig(t, userRange)
	g.turn()
	if g.env.served != 0 {
		t.Fatalf("told %d times of nothing", g.env.served)
	}
	g.serve()
	if g.env.served != 1 {
		t.Errorf("told %d times that the replica serves", g.env.served)
	}
	g.m.follow(2, g.m.st.LastIndex)
	g.turn()
	if g.env.served != 2 {
		t.Errorf("told %d times that it began and ended", g.env.served)
	}
}
