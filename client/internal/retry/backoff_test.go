package retry

import (
	"testing"
	"time"
)

func TestJitteredPause(t *testing.T) {
	for attempt := range 100 {
		most := min(10*time.Millisecond<<min(attempt, 20), time.Second)
		if p := Pause(attempt); p < most/2 || p > most {
			t.Errorf("pause %d is %s, not between %s and %s", attempt, p, most/2, most)
		}
	}
}
