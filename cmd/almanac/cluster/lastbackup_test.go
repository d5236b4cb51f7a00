package cluster

import (
	"testing"
	"time"
)

func TestLastBackupTextShowsAge(t *testing.T) {
	taken := time.Date(2027, 1, 2, 14, 0, 0, 0, time.UTC)
	for age, want := range map[time.Duration]string{
		200 * time.Second: "(3m20s ago)",
		-2 * time.Second:  "(0s ago)",
	} {
		if got := lastBackupText(taken.UnixMilli(), taken.Add(age)); got != "Sat 2027-01-02 14:00:00.000 UTC "+want {
			t.Errorf("after %s: %s", age, got)
		}
	}
}
