package allocator

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/test/property"
)

const hourMS = 3600 * 1000

// viewWithHistory returns a view of one range. It has three replicas, and node 1 leads it.
func viewWithHistory(t *testing.T, h catalogue.History, r Replica, disk Capacity) *View {
	v := view(t, 3, 1, 2, 3)
	k := catalogue.Keyspace{ID: 7, Name: "k", History: h}
	if err := v.Catalogue.Put(catalogue.KeyspaceKey(k.Name), catalogue.KeyspaceTable.Encode(&k)); err != nil {
		t.Fatal(err)
	}
	v.hold(t, catalogue.NewRange(7, keys.KeyspaceSpan(7), 7, 0, []base.NodeID{1, 2, 3}))
	v.Nodes[3].Capacity = disk
	r.Range, r.IsLeader, r.Term, r.SpanEpoch = 7, true, 1, 1
	v.set(1, r)
	return v
}

// aged returns what a range keeps if its horizon should rise, and 0 if not.
func aged(t *testing.T, h catalogue.History, r Replica, nowMS int64, disk Capacity) int64 {
	list := viewWithHistory(t, h, r, disk).Pass(minute).Aged(nowMS, base.Lead{})
	if len(list) == 0 {
		return 0
	}
	return list[0].Keeps
}

func TestAgedIgnoresJumpOfClusterTime(t *testing.T) {
	const jumpedTo = 1000 * hourMS
	lead := base.Lead{MS: 100 * hourMS, SinceMS: jumpedTo}
	r := Replica{Old: 1 << 40, GCThreshold: base.TimestampAt(jumpedTo - lead.MS - 30*hourMS)}
	v := viewWithHistory(t, 30*hourMS, r, Capacity{})
	if list := v.Pass(minute).Aged(jumpedTo+hourMS, lead); len(list) != 0 {
		t.Errorf("the jump has aged %v", list)
	}
	if list := v.Pass(minute).Aged(jumpedTo+11*hourMS, lead); len(list) != 1 {
		t.Error("the history does not age after the jump")
	}
}

func TestAged(t *testing.T) {
	const mib, now = 1 << 20, 1000 * hourMS
	at := func(hoursAgo int64) base.Timestamp { return base.TimestampAt(now - hoursAgo*hourMS) }
	roomy, tight := Capacity{DiskTotal: 100 << 30, DiskFree: 3 << 30}, Capacity{
		DiskTotal: 100 << 30, DiskFree: 2<<30 - 1,
	}
	for what, x := range map[string]struct {
		history catalogue.History
		is      Replica
		disk    Capacity
		want    int64 // 0: the horizon stays
	}{
		"forever": {catalogue.HistoryForever, Replica{Old: 1 << 40}, tight, 0},
		"a day":   {catalogue.HistoryAuto, Replica{Old: 64 * mib}, roomy, 24 * hourMS},
		"a day of much data": {catalogue.HistoryAuto,
			Replica{Old: 1000 * mib, Live: 100 * mib, GCThreshold: at(40)}, roomy, 24 * hourMS},
		"half a day": {catalogue.HistoryAuto, Replica{Old: 128 * mib, GCThreshold: at(24)}, roomy,
			12 * hourMS},
		"10 minutes": {catalogue.HistoryAuto, Replica{Old: 1 << 40, GCThreshold: at(1)}, roomy,
			hourMS / 6},
		"a disk that is nearly full": {catalogue.HistoryAuto, Replica{Old: 2 * mib, GCThreshold: at(1)}, tight,
			hourMS / 6},
		"a promise on such a disk": {30 * hourMS, Replica{Old: 1 << 40, GCThreshold: at(41)}, tight, 30 * hourMS},
		"little would go yet":      {30 * hourMS, Replica{Old: 1 << 40, GCThreshold: at(39)}, roomy, 0},
		"few old bytes":            {catalogue.HistoryAuto, Replica{Old: mib - 1}, roomy, 0},
		"few of many bytes":        {catalogue.HistoryAuto, Replica{Old: 10 * mib, Live: 31 * mib}, roomy, 0},
	} {
		if got := aged(t, x.history, x.is, now, x.disk); got != x.want {
			t.Errorf("%s: it keeps %d ms, not %d", what, got, x.want)
		}
	}
}

// Regardless of the state of a range and its disks, an explicit history duration is honoured, and
// `auto` keeps at least 10 minutes.
func TestAgedKeepsGuaranteedHistory(t *testing.T) {
	property.Check(t, func(r *rapid.T) {
		h := catalogue.History(rapid.Int64Range(int64(catalogue.MinHistory), 100*24*hourMS).Draw(r, "history"))
		least := int64(h)
		if rapid.Bool().Draw(r, "auto") {
			h, least = catalogue.HistoryAuto, int64(catalogue.MinHistory)
		}
		is := Replica{Old: rapid.Uint64Range(0, 1<<50).Draw(r, "old"),
			Live:        rapid.Uint64Range(0, 1<<50).Draw(r, "live"),
			GCThreshold: base.TimestampAt(rapid.Int64Range(0, 10_000*hourMS).Draw(r, "horizon"))}
		disk := Capacity{DiskTotal: 1 << 40, DiskFree: rapid.Uint64Range(0, 1<<40).Draw(r, "free")}
		if got := aged(t, h, is, 10_000*hourMS, disk); got != 0 && got < least {
			r.Errorf("it keeps %d ms, not %d", got, least)
		}
	})
}
