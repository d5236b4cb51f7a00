package grpcapi

import (
	"fmt"
	"testing"

	"github.com/almanacdb/almanac/internal/network/wire"
)

// The statistics of all nodes are summed per minute, regardless of which node completed the minute
// first.
func TestMergeHoursSumsNodesByMinute(t *testing.T) {
	hour := func(last int64, minutes ...wire.GroupMinute) *wire.GroupHour {
		return &wire.GroupHour{Minute: last, Minutes: minutes}
	}
	a, b := wire.GroupMinute{Delivered: 3, Acked: 2, LateMS: 70}, wire.GroupMinute{Delivered: 1, Lag: 9, LateMS: 50}
	for name, x := range map[string]struct {
		told []*wire.GroupHour
		want string // delivered, acked, lag and lateness of the last two minutes, and when the last one begins
	}{
		"alike":         {[]*wire.GroupHour{hour(100, a, a), nil, hour(100, b, b)}, "4 2 9 70, 4 2 9 70, 6000000"},
		"one is behind": {[]*wire.GroupHour{hour(100, a, a), hour(99, b, b)}, "1 0 9 50, 4 2 9 70, 5940000"},
		"one is silent": {[]*wire.GroupHour{hour(100, a, a), hour(50, b)}, "3 2 0 70, 3 2 0 70, 6000000"},
	} {
		got := mergeHours(x.told)
		text := ""
		for _, m := range got[len(got)-2:] {
			text += fmt.Sprintf("%d %d %d %d, ", m.Delivered, m.Acked, m.Lag, m.LatenessMs)
		}
		if text += fmt.Sprint(got[len(got)-1].StartMs); text != x.want || len(got) != 60 {
			t.Errorf("%s: %s, want %s", name, text, x.want)
		}
	}
	if got := mergeHours([]*wire.GroupHour{nil, hour(3)}); got != nil {
		t.Errorf("nobody remembers the group: %v", got)
	}
}
