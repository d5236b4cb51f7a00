package keys

import (
	"testing"

	"github.com/almanacdb/almanac/client"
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
		c := comparison{target: "mod", relation: client.Equal, number: tt.number}
		if got := c.holds(&client.KeyValue{ModRevision: tt.has}); got != tt.equal {
			t.Errorf("%d = %d is %v", tt.has, tt.number, got)
		}
	}
}
