package allocator

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/fault"
)

func TestSettings(t *testing.T) {
	s := Settings{DownAfter: 5 * MinDownAfter, Arrivals: 2, Snapshots: 64 << 20, Split: 96 << 20, CronosPartitions: 1}
	before := s
	for _, x := range []struct {
		name, value string
		kind        fault.Kind
	}{
		{"balance", "off", 0}, {"balance", "maybe", fault.Invalid},
		{"down-after", "1m", 0}, {"down-after", "1s", fault.Invalid}, {"down-after", "soon", fault.Invalid},
		{"moves-per-node", "5", 0}, {"moves-per-node", "0", fault.Invalid},
		{"snapshot-rate", "8", 0}, {"snapshot-rate", "0", fault.Invalid},
		{"split-size", "64", 0}, {"split-size", "7", fault.Invalid}, {"split-size", "-1", fault.Invalid},
		{"cronos-partitions", "4096", 0}, {"cronos-partitions", "4097", fault.Invalid},
		{"cronos-partitions", "0", fault.Invalid},
		{"cronos-send-batches", "on", 0}, {"cronos-send-batches", "yes", fault.Invalid},
		{"merge-after", "0", 0}, {"merge-after", "10s", 0}, {"merge-after", "9s", fault.Invalid},
		{"split-load", "0", 0}, {"split-load", "100", 0}, {"split-load", "99", fault.Invalid},
		{"colour", "red", fault.NotFound},
	} {
		was := s
		if err := s.Set(x.name, x.value); fault.KindOf(err) != x.kind || err != nil && s != was {
			t.Errorf("%s %s: %v", x.name, x.value, err)
		}
	}
	want := []Setting{
		{"balance", "off", "on", ""}, {"cronos-partitions", "4096", "1", ""},
		{"cronos-send-batches", "on", "off", ""},
		{"down-after", "1m0s", "50s", ""}, {"merge-after", "10s", "0s", ""}, {"moves-per-node", "5", "2", ""},
		{"snapshot-rate", "8", "64", ""}, {"split-load", "100", "0", ""}, {"split-size", "64", "96", ""},
	}
	for i, x := range s.List(before) {
		if x.Meaning = ""; x != want[i] {
			t.Errorf("%+v, want %+v", x, want[i])
		}
	}
}
