package backup

import (
	"io"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/disk/archive"
)

func TestFailureRemedyWarnsThatAbortEndsWait(t *testing.T) {
	for _, awaited := range []bool{false, true} {
		w := restoreRun{backup: &archive.Manifest{}, awaited: awaited}
		if got := w.failureRemedy(io.ErrUnexpectedEOF); strings.Contains(got, "opens the cluster") != awaited {
			t.Errorf("awaited is %t, and the remedy is %q", awaited, got)
		}
	}
}
