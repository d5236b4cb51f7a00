package node

import (
	"context"
	"fmt"
	"net/http"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func awaitProblems(t *testing.T, n *Node, pattern string) {
	t.Helper()
	c := connect(t, n)
	poll.Until(t, 30*time.Second, "the problems "+pattern, func(ctx context.Context) error {
		status, err := c.Cluster.Status(ctx)
		problems := strings.Join(status.GetProblems(), "\n")
		if err == nil && !regexp.MustCompile(pattern).MatchString(problems) {
			return fmt.Errorf("the problems are %q", problems)
		}
		return err
	})
}

func skewClock(t *testing.T, n *Node, by time.Duration) {
	t.Helper()
	poll.True(t, "the node to start as a member", func() bool { return memberOf(n) != nil })
	memberOf(n).clock.offsetMS.Store(by.Milliseconds())
}

func TestStatusNamesNodeWithWrongClock(t *testing.T) {
	t.Parallel()
	nodes := startAll(t, joined(t, 4))
	if _, _, err := nodes[0].bootstrapper.Init(poll.Context(t, 20*time.Second), 0); err != nil {
		t.Fatal(err)
	}
	members(t, nodes)
	skewClock(t, nodes[1], 90*time.Minute)
	skewClock(t, nodes[3], -150*time.Minute) // The oracle does not sample this node.
	awaitProblems(t, nodes[0], `^the clock of node 2 is 1h\S+ ahead of .*\nthe clock of node 4 is 2h\S+ behind .*$`)
	_, metrics, err := ask(t.Context(), nodes[3], http.MethodGet, "/metrics")
	if !strings.Contains(metrics, "\nalmanac_node_clock_error_seconds -") {
		t.Errorf("the metrics lack the clock's error: %v", err)
	}
	skewClock(t, nodes[1], 0)
	skewClock(t, nodes[3], 0)
	awaitProblems(t, nodes[0], "^$")
}

func TestStatusBlamesNoClockWithoutMajority(t *testing.T) {
	t.Parallel()
	nodes := startAll(t, joined(t, 3))
	if _, _, err := nodes[0].bootstrapper.Init(poll.Context(t, 20*time.Second), 0); err != nil {
		t.Fatal(err)
	}
	members(t, nodes)
	stop(nodes[2])
	skewClock(t, nodes[1], -90*time.Minute)
	awaitProblems(t, nodes[0], `the clocks of node 1 and node 2 disagree by 1h`)
	status, err := connect(t, nodes[0]).Cluster.Status(t.Context())
	if problems := strings.Join(status.GetProblems(), "\n"); err != nil || strings.Contains(problems, "ahead of") {
		t.Errorf("the problems are %q: %v", problems, err)
	}
}

func TestStatusReportsClusterAheadOfItsClocks(t *testing.T) {
	t.Parallel()
	const ahead = `^the cluster's time is 1h\S+ ahead of its clocks.*$`
	o := testOptions(t.TempDir())
	n := start(t, o)
	skewClock(t, n, 90*time.Minute)
	poll.True(t, "the oracle to follow the clock", func() bool {
		now, _ := memberOf(n).router.FreshTimestamp(t.Context())
		return time.Until(time.UnixMilli(now.Millis())) > time.Hour
	})
	skewClock(t, n, 0)
	awaitProblems(t, n, ahead)
	stop(n)
	awaitProblems(t, start(t, o), ahead)
}

func TestProvenOffsetExcludesDelays(t *testing.T) {
	median := &wire.MedianClock{EarliestMS: 5000, LatestMS: 5900}
	for name, test := range map[string]struct{ sentMS, receivedMS, want int64 }{
		"slow heartbeat": {3000, 7000, 0},
		"slow samples":   {5800, 5801, 0},
		"ahead":          {7000, 8000, 1100},
		"behind":         {3000, 4000, -1000},
	} {
		if got := provenOffsetMS(test.sentMS, test.receivedMS, median); got != test.want {
			t.Errorf("%s: the offset is %d ms, want %d", name, got, test.want)
		}
	}
}
