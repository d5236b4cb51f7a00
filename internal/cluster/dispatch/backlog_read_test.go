package dispatch

import (
	"testing"

	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// scanCounter counts the iterators that are opened.
type scanCounter struct {
	storage.Reader
	scans int
}

func (c *scanCounter) NewIter(lower, upper []byte) (storage.Iterator, error) {
	c.scans++
	return c.Reader.NewIter(lower, upper)
}

func TestPumpReadsABacklogOnlyAfterTheConfirmation(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{})
	f.due(0, 6)
	f.open(1, 2, modelParts[0])
	f.pump()
	f.tell(1, SessionUpdate{Granted: 4})
	r := &scanCounter{Reader: f.e}
	delivered := 0
	for _, confirmed := range []bool{false, true} {
		if r.scans > 0 || delivered > 0 {
			t.Fatalf("without a confirmation, Pump made %d scans and %d deliveries", r.scans, delivered)
		}
		_, err := f.d.Pump(f.now, r, 1000, f.nowMS, func() bool { return confirmed },
			func(b Batch) { delivered += len(b.Deliveries) })
		must(t, err)
	}
	if delivered != 2 {
		t.Errorf("%d events were delivered", delivered)
	}
}
