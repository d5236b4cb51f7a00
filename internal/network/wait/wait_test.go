package wait

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/test/leaktest"
)

// TestMain checks that no test leaves a goroutine behind.
func TestMain(m *testing.M) { leaktest.Main(m) }

func TestSleepEndsWithDurationOrContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		for _, step := range []struct {
			sleep, took time.Duration
			active      bool
		}{
			{-time.Second, 0, true}, {time.Second, time.Second, true},
			{time.Hour, 2 * time.Second, false}, {0, 0, false},
		} {
			began := time.Now()
			active := Sleep(ctx, step.sleep)
			if took := time.Since(began); active != step.active || took != step.took {
				t.Errorf("a sleep of %v returns %t after %v", step.sleep, active, took)
			}
		}
	})
}
