package bank

import (
	"maps"
	"slices"
	"strings"
	"testing"
)

// wantViolation requires exactly one violation that contains want, or none if want is empty.
func wantViolation(t *testing.T, violations []string, want string) {
	t.Helper()
	if want == "" && len(violations) != 0 ||
		want != "" && (len(violations) != 1 || !strings.Contains(violations[0], want)) {
		t.Errorf("want %q, found %q", want, violations)
	}
}

// TestCheckTransfersDetectsAnomalies injects one anomaly at a time into a correct history.
func TestCheckTransfersDetectsAnomalies(t *testing.T) {
	var good []change
	for a := range account(accounts) {
		good = append(good, change{a, 10, openingBalance, openingWriter})
	}
	good = append(good, change{1, 20, 97, "2"}, change{2, 20, 103, "2"}, change{2, 30, 98, "4"},
		change{3, 30, 105, "4"})
	reported := map[string]outcome{"2": {revision: 20}, "4": {unknown: true}, "6": {unknown: true}, "8": {}}
	for _, tc := range []struct {
		name, want string
		plant      func(changes []change, reported map[string]outcome) []change
	}{
		{"nothing", "", func(c []change, _ map[string]outcome) []change { return c }},
		{"half a transfer", "after revision 30, transfer 4", func(c []change, _ map[string]outcome) []change {
			return c[:len(c)-1]
		}},
		{"lost", "transfer 6 was acknowledged at revision 40, but is lost",
			func(c []change, reported map[string]outcome) []change {
				reported["6"] = outcome{revision: 40}
				return c
			}},
		{"other revision", "its client received 21", func(c []change, reported map[string]outcome) []change {
			reported["2"] = outcome{revision: 21}
			return c
		}},
		{"refused", "its client received 0", func(c []change, reported map[string]outcome) []change {
			reported["4"] = outcome{}
			return c
		}},
		{"twice", "transfer 4 was committed twice", func(c []change, _ map[string]outcome) []change {
			return append(c, change{2, 40, 93, "4"}, change{3, 40, 110, "4"})
		}},
		{"invented", "no client started transfer 5", func(c []change, _ map[string]outcome) []change {
			return append(c, change{2, 40, 93, "5"}, change{3, 40, 110, "5"})
		}},
		{"mixed", "revision 30 contains writes of both transfers 4 and 6",
			func(c []change, _ map[string]outcome) []change {
				c[len(c)-1].by = "6"
				return c
			}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			reported := maps.Clone(reported)
			wantViolation(t, checkTransfers(tc.plant(slices.Clone(good), reported), reported), tc.want)
		})
	}
}

// TestCheckOrdersDetectsAnomalies injects one anomaly at a time into correct keys and events.
func TestCheckOrdersDetectsAnomalies(t *testing.T) {
	reported := map[string]outcome{
		"1": {}, "3": {revision: 30}, "5": {revision: 50}, "7": {unknown: true}, "9": {unknown: true},
		"11": {revision: 60},
	}
	back := map[string]outcome{"3": {revision: 31}, "11": {unknown: true}}
	for _, tc := range []struct {
		name, want string
		plant      func(keys map[string]uint64, events map[string]int)
	}{
		{"nothing", "", func(map[string]uint64, map[string]int) {}},
		{"event without order", "order 1 has a key of revision 0 (0: none) and 1 events",
			func(_ map[string]uint64, events map[string]int) { events["1"] = 1 }},
		{"order without event", "order 5 has a key of revision 50 (0: none) and 0 events",
			func(_ map[string]uint64, events map[string]int) { delete(events, "5") }},
		{"half of an unknown order", "order 9 has a key of revision 70",
			func(keys map[string]uint64, _ map[string]int) { keys["9"] = 70 }},
		{"half of an unknown cancel", "order 11 has a key", func(_ map[string]uint64, events map[string]int) {
			delete(events, "11")
		}},
		{"two events", "2 events", func(_ map[string]uint64, events map[string]int) { events["7"] = 2 }},
		{"refused and done", "its client received 0", func(keys map[string]uint64, events map[string]int) {
			keys["1"], events["1"] = 9, 1
		}},
		{"lost", "order 5 has revision 0", func(keys map[string]uint64, events map[string]int) {
			delete(keys, "5")
			delete(events, "5")
		}},
		{"back again", "order 3 was cancelled", func(keys map[string]uint64, events map[string]int) {
			keys["3"], events["3"] = 30, 1
		}},
		{"invented event", "no client placed order \"13\", which has an event",
			func(_ map[string]uint64, events map[string]int) { events["13"] = 1 }},
		{"invented key", "no client placed order \"13\", which has a key",
			func(keys map[string]uint64, _ map[string]int) { keys["13"] = 1 }},
	} {
		t.Run(tc.name, func(t *testing.T) {
			keys, events := map[string]uint64{"5": 50, "7": 40, "11": 60}, map[string]int{"5": 1, "7": 1, "11": 1}
			tc.plant(keys, events)
			wantViolation(t, checkOrders(keys, events, reported, back), tc.want)
		})
	}
}
