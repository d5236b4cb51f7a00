package cluster

import (
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
)

func TestStatusUsesClusterTime(t *testing.T) {
	local := time.Date(2027, 1, 2, 14, 0, 0, 0, time.UTC)
	ahead := local.Add(24 * time.Hour)
	s := &almanacv1.StatusResponse{Revision: uint64(base.TimestampAt(ahead.UnixMilli()))}
	takenMS := ahead.Add(-time.Hour).UnixMilli()
	if got := lastBackupText(takenMS, clusterTime(s, local)); !strings.Contains(got, "1h ago") {
		t.Errorf("the last backup is %q", got)
	}
	if got := clockNote(s, local); !strings.Contains(got, "1d ahead") {
		t.Errorf("the note is %q", got)
	}
	if got := clockNote(s, ahead.Add(time.Hour)); !strings.Contains(got, "1h behind") {
		t.Errorf("the note is %q", got)
	}
	if got := clockNote(&almanacv1.StatusResponse{}, local); got != "" {
		t.Errorf("an unknown time causes the note %q", got)
	}
}
