package replica

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// TestUnsavedEntriesAreBounded checks the memory limit when entries arrive while log writes are
// stalled.
func TestUnsavedEntriesAreBounded(t *testing.T) {
	pool := admission.NewPool(500)
	g := newRig(t, userRange, func(o *Options) { o.Unsaved = pool })
	g.serve()
	g.m.telling = true
	if pool.Used() != 0 {
		t.Fatalf("%d bytes are taken for nothing", pool.Used())
	}
	ts := base.TimestampAt(1000)
	write := func() *outcome {
		ts++
		p, o := proposal(put("a", "v"))
		g.turn(p)
		g.grant(ts)
		return o
	}
	begun, busy := 0, (*outcome)(nil)
	for busy == nil {
		if o := write(); o.kind() == fault.Busy {
			busy = o
		} else if begun++; begun > 100 {
			t.Fatal("no write is refused")
		}
		// Else writes would wait for the save.
		g.r.savesEnded = g.r.savesBegun
	}
	if pool.Used() > 500 || begun == 0 {
		t.Errorf("%d bytes are taken for %d writes", pool.Used(), begun)
	}
	// An append has no room either. It counts as lost, and the machine does not see it.
	arrive := func(m *replication.Message) {
		if item, ok := Arrive(m, pool); ok {
			g.turn(item)
		}
	}
	appended := &replication.Message{
		Range: userRange, Entries: []base.Entry{{Index: 99, Term: 9, Data: make([]byte, 400)}},
	}
	if arrive(appended); g.m.stepped != 0 {
		t.Error("an append got through")
	}
	if arrive(&replication.Message{Range: userRange}); g.m.stepped != 1 {
		t.Error("a message without entries did not get through")
	}
	for len(g.r.unsaved.saving) > 0 {
		g.saved()
	}
	if pool.Used() != 0 {
		t.Errorf("%d bytes are still taken once all is saved", pool.Used())
	}
	if arrive(appended); g.m.stepped != 2 {
		t.Error("an append did not get through once there was room")
	}
	if o := write(); o.kind() == fault.Busy {
		t.Error("still busy")
	}
	g.r.Stop()
	if pool.Used() != 0 {
		t.Errorf("%d bytes are still taken after the end", pool.Used())
	}
}
