package router_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/routertest"
)

// A scan of many ranges returns each key once, as of the scan's revision, despite concurrent
// writes.
func TestScanOverRanges(t *testing.T) {
	c := routertest.New(t, letters()...)
	write := func(value string) {
		for _, letter := range "abcdefghijklmnopqrst" {
			for i := range 3 {
				if _, _, err := c.Routers[0].Txn(t.Context(), base.RequestAttempt{},
					mvcc.OneOp(put(fmt.Sprint(string(letter), i), value))); err != nil {
					t.Fatal(err)
				}
			}
		}
	}
	write("old")
	for node, r := range c.Routers {
		for _, reverse := range []bool{false, true} {
			n := 0
			o := mvcc.RangeOptions{Bytes: 150, Reverse: reverse}
			err := r.Scan(t.Context(), keys.UserSpan(base.DefaultKeyspace, []byte("b"), []byte("t")), o,
				func(at base.Timestamp, kvs []mvcc.KeyValue) error {
					if kvs == nil || n%6 == 0 {
						write("new")
					}
					for _, kv := range kvs {
						i := n
						if reverse {
							i = 53 - n
						}
						if want := fmt.Sprint(string(rune('b'+i/3)), i%3); string(kv.Key[len(kv.Key)-2:]) != want ||
							kv.ModRevision > at {
							t.Errorf("node %d, reverse %v: %s at %d, want %s",
								node+1, reverse, kv.Key, kv.ModRevision, want)
						}
						n++
					}
					return nil
				})
			if err != nil || n != 54 {
				t.Errorf("node %d, reverse %v: %d keys, %v", node+1, reverse, n, err)
			}
		}
		future := mvcc.RangeOptions{At: base.TimestampAt(1e15)}
		err := r.Scan(t.Context(), key("a"), future, func(base.Timestamp, []mvcc.KeyValue) error { return nil })
		if fault.KindOf(err) != fault.FutureRevision {
			t.Errorf("got %v", err)
		}
	}
}

// All chunks of a scan are read at one timestamp, even if a write below that timestamp is still
// being persisted when the first chunk is read.
func TestScanWaitsForInFlightWrites(t *testing.T) {
	c := routertest.New(t, "m")
	write := func(k, value string) base.Timestamp {
		_, at, err := c.Routers[0].Txn(t.Context(), base.RequestAttempt{}, mvcc.OneOp(put(k, value)))
		if err != nil {
			t.Error(err)
		}
		return at
	}
	write("n", "old")
	write("z", "old")
	release := c.HoldLog(1)
	defer release()
	written := make(chan base.Timestamp, 1)
	go func() { written <- write("z", "new") }()
	var last mvcc.KeyValue
	var scanned base.Timestamp
	<-time.After(20 * time.Millisecond) // else the write may come behind the scan, which proves nothing
	err := c.Routers[1].Scan(t.Context(), keys.UserSpan(base.DefaultKeyspace, []byte("n"), nil),
		mvcc.RangeOptions{Bytes: 1}, func(at base.Timestamp, kvs []mvcc.KeyValue) error {
			if scanned = at; kvs == nil {
				time.AfterFunc(50*time.Millisecond, release)
			} else {
				last = kvs[len(kvs)-1]
			}
			return nil
		})
	if err != nil {
		t.Fatal(err)
	}
	if at := <-written; at <= scanned && last.ModRevision != at {
		t.Errorf("at %d, after a write at %d, a scan finds %q of %d", scanned, at, last.Value, last.ModRevision)
	}
}
