package workflow

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/history"
)

// wantWarning checks that the job has had one warning with a text, or none if that is "".
func (j *memoryJob) wantWarning(t *testing.T, part string) {
	t.Helper()
	if len(j.warnings) != min(len(part), 1) || !strings.Contains(strings.Join(j.warnings, ""), part) {
		t.Errorf("got the warnings %q, want %q", j.warnings, part)
	}
}

func TestAttemptWarnsOnceOfANearlyFullHistory(t *testing.T) {
	large := func() string { return strings.Repeat("x", 200<<10) }
	for want, c := range map[string]struct {
		steps int // stay below the threshold
		value func() string
	}{
		"801 of 999 entries": {799, empty},
		"17 of 999 entries":  {15, large},
	} {
		j := new(memoryJob)
		_ = Run(t.Context(), j, 1, sequence(c.steps, c.value))
		j.wantWarning(t, "")
		for more := range 3 {
			_ = Run(t.Context(), j, 1, sequence(c.steps+more, c.value))
		}
		j.wantWarning(t, want)
	}
}

func TestAttemptWarnsOfUnreadSignals(t *testing.T) {
	signal := &almanacv1.JobStep{Name: "a"}
	j := &memoryJob{signals: []*almanacv1.JobStep{signal}}
	_ = Run(t.Context(), j, 1, func(a *Attempt) error {
		_ = a.Await(&Call{Kind: history.KindReceive, Signals: []string{"a"}})
		return a.Await(step(0, func() string {
			j.signals = append(j.signals, signal, signal)
			return ""
		}))
	})
	j.finish.WarnOfUnreadSignals(j)
	j.wantWarning(t, "unread signals (2)")
}

func TestAttemptWarnsOnceOfASlowStep(t *testing.T) {
	cancel := func(j *memoryJob) { j.cancelling.Store(true) }
	stop := func(j *memoryJob) { j.stopping.Store(true) }
	nothing := func(*memoryJob) {}
	for _, c := range []struct {
		event         func(*memoryJob)
		timeout, runs time.Duration
		want          string
	}{
		{nothing, 0, 9 * time.Minute, ""},
		{nothing, 0, time.Hour, `"step 0", which has run for 10m`},
		{cancel, 0, 9 * time.Second, ""},
		{cancel, 0, time.Hour, "has delayed a cancel for 10s"},
		{stop, 0, 16 * time.Second, "has delayed the worker's stop for 10s"},
		{cancel, 2 * time.Hour, time.Hour, ""},
	} {
		synctest.Test(t, func(t *testing.T) {
			j := new(memoryJob)
			slow := timed(0, c.timeout, func(ctx context.Context) error {
				c.event(j)
				return takes(c.runs)(ctx)
			})
			_ = Run(t.Context(), j, 1, func(a *Attempt) error { return a.Await(slow) })
			j.wantWarning(t, c.want)
		})
	}
}
