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

// pumpOneBatch refuses the confirmation once, as a leader without a lease does.
func (f *fixture) pumpOneBatch(t *testing.T, r storage.Reader) (delivered int) {
	for _, confirmed := range []bool{false, true} {
		_, err := f.d.Pump(f.now, r, 1000, f.nowMS, func() bool { return confirmed },
			func(b Batch) { delivered += len(b.Deliveries) })
		must(t, err)
	}
	return delivered
}

func TestPumpReadsOnlyTheFirstBatchOfABacklogTwice(t *testing.T) {
	const batches = 5
	f := newFixture(t, Options{}, timeline.Policy{})
	f.due(0, 2*batches)
	f.open(1, 2, modelParts[0])
	f.pumpOneBatch(t, f.e)
	for i := uint64(2); i <= batches; i++ {
		f.tell(1, SessionUpdate{Granted: 2 * i})
		r := &scanCounter{Reader: f.e}
		if delivered := f.pumpOneBatch(t, r); delivered != 2 || r.scans != 1 {
			t.Fatalf("batch %d has %d events, and took %d scans", i, delivered, r.scans)
		}
	}
	f.tell(1, SessionUpdate{Granted: 100})
	r := &scanCounter{Reader: f.e}
	if f.pumpOneBatch(t, r); r.scans != 0 {
		t.Errorf("Pump made %d scans after it had read the last event", r.scans)
	}
}
