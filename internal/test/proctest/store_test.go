package proctest

import (
	"testing"

	"github.com/almanacdb/almanac/client"
)

func TestSurelyNotDoneMatchesDocumentedReasons(t *testing.T) {
	for reason, want := range map[client.Reason]bool{
		client.ReasonDeadline: true, client.ReasonCancelled: true, client.ReasonConflict: true,
		client.ReasonDiskFull:        true,
		client.ReasonUnauthenticated: true, "locked": true, client.ReasonUnknownOutcome: false,
		client.ReasonInternal: false,
	} {
		if got := DefinitelyFailed(&client.Error{Reason: reason}); got != want {
			t.Errorf("%s: got %v", reason, got)
		}
	}
}
