package keys

import (
	"testing"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/condtext"
)

func TestComparisonAcceptsPrintedRevision(t *testing.T) {
	const aligned, printed = 471370912432914432, 471370912432914400
	for _, tt := range []struct {
		has, number uint64
		equal       bool
	}{
		{aligned, printed, true}, {aligned, aligned - 1, false},
		{printed, printed, true}, {printed, aligned, false}, // an old release issued the revision
	} {
		c := condtext.Comparison{Target: condtext.ModRevision, Relation: condtext.Equal, Number: int64(tt.number)}
		if got := holds(c, &client.KeyValue{ModRevision: tt.has}); got != tt.equal {
			t.Errorf("%d = %d is %v", tt.has, tt.number, got)
		}
	}
}
