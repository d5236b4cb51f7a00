package bench

import (
	"strings"
	"testing"
	"time"
)

// Each figure ends with a summary that compares its results with the CRAQ paper.
func TestComparisons(t *testing.T) {
	points := func(list ...point) (out []*point) {
		for _, p := range list {
			out = append(out, &p)
		}
		return out
	}
	for _, test := range []struct {
		got  []string
		want string
	}{
		{compareThroughput(points(
			point{mode: "craq", members: 1, size: 500, readCPU: 20},
			point{mode: "craq", members: 1, size: 9, readCPU: 1},
			point{mode: "craq", members: 3, size: 500, readCPU: 25},
			point{mode: "cr", members: 3, size: 500, readCPU: 5},
		)), "By the CPU time of a read, 3 machines serve 2.4 × the reads of one, at 500 bytes. The paper: 2.9 ×."},
		{compareMixed(points(
			point{mode: "write"}, point{mode: "craq", members: 3, readCPU: 20},
			point{mode: "cr", members: 3, readCPU: 10},
			point{mode: "craq", members: 3, share: 0.5, readCPU: 25},
		)), "While a chain of 3 takes half of the writes that it can, a second of CPU serves 80 % as many reads as " +
			"without writes, at all members (the paper: 68 %)."},
		{compareSplit(points(point{members: 3, clean: 9}, point{members: 3, share: 1, clean: 30, dirty: 10})),
			"With as many writes as a chain of 3 takes, 75 % of the reads were clean."},
		{compareLatency(points(
			point{mode: "write", clients: 1, members: 1, size: 5, p50: 2},
			point{mode: "write", clients: 1, members: 1, size: 9, p50: 7},
			point{mode: "write", clients: 1, members: 3, size: 5, p50: 3},
			point{mode: "write", clients: 9, members: 3, size: 5, p50: 9},
		)), "A write of 5 bytes takes 1.50 × as long with 3 members as with 1."},
		{compareFailure(points(
			point{mode: "tail killed"}, point{
				mode: "tail out", writeGap: 3 * time.Second, readGap: 20 * time.Millisecond,
			},
		)), "tail out: the longest pause of writes was 3.0 s, of reads of other keys 20 ms."},
	} {
		if got := strings.Join(test.got, "\n"); got != test.want {
			t.Errorf("%s\nnot %s", got, test.want)
		}
	}
}
