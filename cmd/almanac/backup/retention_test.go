package backup

import (
	"testing"
	"time"
)

func TestRetentionDoesNotReadMonthsAsMinutes(t *testing.T) {
	var r retention
	if err := r.Set("1y6m"); err == nil {
		t.Errorf("1y6m is read as %s", &r)
	}
	if err := r.Set("1y6mo"); err != nil || r.duration != (366+6*31)*24*time.Hour {
		t.Errorf("1y6mo is read as %s, %v", &r, err)
	}
	if err := r.Set("36m"); err == nil {
		t.Errorf("36m is read as %s", &r)
	}
}
