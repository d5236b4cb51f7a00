package poll

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"
)

// recorder keeps the failure of a test instead of reporting it.
type recorder struct {
	testing.TB
	failure string
}

func (r *recorder) Fatalf(format string, args ...any) { r.failure = fmt.Sprintf(format, args...) }

func TestTrueReturnsOnceConditionHolds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		True(t, "a second", func() bool { return time.Since(began) >= time.Second })
		if took := time.Since(began); took < time.Second || took > time.Second+maxInterval {
			t.Errorf("True returned after %v", took)
		}
	})
}

func TestUntilReportsLastResultBeforeDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, checks := &recorder{TB: t}, 0
		Until(r, time.Second, "a leader", func(ctx context.Context) error {
			if checks++; checks < 3 {
				return errors.New("no quorum")
			}
			<-ctx.Done()
			return ctx.Err()
		})
		if want := "still waiting for a leader after 6s: no quorum"; r.failure != want {
			t.Errorf("got %q, want %q", r.failure, want)
		}
	})
}
