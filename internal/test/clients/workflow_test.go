//go:build e2e

package clients

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/test/proctest"
)

// crashPoints lie before, within and after each call of the program "workflow".
var crashPoints = []string{
	"start", "in step", "after step", "after sleep", "after wait", "in transaction", "after transaction",
	"after children", "after progress",
}

// The last release's client takes turns with the current one, as in a deploy and its rollback, so
// each must read the steps of the other.
func workflowSurvivesEveryCrash(t *testing.T, c *proctest.Cluster) {
	runs := newRuns(t, c, time.Second)
	for i, point := range append(crashPoints, "") {
		for _, r := range runs {
			r.driver = drivers[r.language]
			if current, ok := drivers[strings.TrimPrefix(r.language, releasedPrefix)]; ok && i%2 == 1 {
				r.driver = current
			}
			r.CrashAt = point
			r.start("workflow")
		}
		for _, r := range runs {
			r.awaitEnd()
		}
	}
	for _, r := range runs {
		r.must(r.process.ExitError())
		if got := r.lines("crash"); !slices.Equal(got, crashPoints) {
			r.errorf("the worker crashed at %q", got)
		}
		values := slices.Compact(r.lines("value"))
		if len(values) != 1 || !slices.Equal(r.lines("result"), []string{values[0] + " yes child"}) {
			r.errorf("the step returned %q, and the job %q", values, r.lines("result"))
		}
		if n := r.number(r.keys("")["charges"]); n != 1 {
			r.errorf("the transaction has committed %d times", n)
		}
	}
}
