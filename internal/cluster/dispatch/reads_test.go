package dispatch

import (
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// readCounter counts the calls for which an engine has to open its files.
type readCounter struct {
	engine.Engine
	reads int
}

func (c *readCounter) Get(key []byte) ([]byte, bool, error) {
	c.reads++
	return c.Engine.Get(key)
}

func (c *readCounter) NewIter(lower, upper []byte) (storage.Iterator, error) {
	c.reads++
	return c.Engine.NewIter(lower, upper)
}

func TestWaitingEventsShareOneRead(t *testing.T) {
	const n = 100
	f := newFixture(t, Options{}, timeline.Policy{})
	want := f.due(0, n)
	f.open(1, n, modelParts[0])
	f.send()
	f.open(2, n, modelParts[0])
	f.close(1, wire.Numbers{To: n})

	counter := &readCounter{Engine: f.e}
	f.e = counter
	var got []base.Position
	for _, batch := range f.send()[2] {
		for _, d := range batch.Deliveries {
			got = append(got, d.Event.Position)
		}
	}
	if !slices.Equal(got, want) {
		t.Errorf("the second member received %v, want %v", got, want)
	}
	if counter.reads != 1 {
		t.Errorf("%d waiting events took %d reads, want 1", n, counter.reads)
	}
}
