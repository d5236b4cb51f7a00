package pebbleengine

import (
	"testing"

	"github.com/cockroachdb/pebble/v2"
)

// compactingStore starts its queued compactions when it is offered a slot.
type compactingStore struct {
	pebble.DBForCompaction
	allowed, queued int
	declining       func() // runs once, when the store declines an offer
}

func (d *compactingStore) GetAllowedWithoutPermission() int { return d.allowed }

func (d *compactingStore) Schedule(pebble.CompactionGrantHandle) bool {
	if d.queued > 0 {
		d.queued--
		return true
	}
	if f := d.declining; f != nil {
		d.declining = nil
		f()
	}
	return false
}

func TestCompactionSlotsLeaveNoCompactionWaiting(t *testing.T) {
	s, d := &compactionSlots{}, &compactingStore{allowed: 1}
	s.Register(1, d)
	expect := func(when string, running, queued int) {
		t.Helper()
		if s.offers.Wait(); s.taken != running || d.queued != queued {
			t.Fatalf("%s, %d compactions run and %d wait; want %d and %d", when, s.taken, d.queued, running, queued)
		}
	}
	ask := func() {
		if granted, _ := s.TrySchedule(); !granted {
			d.queued++
		}
	}
	for range 4 {
		ask()
	}
	expect("at first", 1, 3)
	s.Done()
	expect("after a compaction", 1, 2)
	d.allowed = 3
	s.UpdateGetAllowedWithoutPermission()
	expect("after the limit has risen", 3, 0)
	d.declining = ask
	s.Done()
	expect("after a request during a declined offer", 3, 0)
	ask()
	s.Unregister()
	s.Done()
	expect("after the store has closed", 2, 1)
}
