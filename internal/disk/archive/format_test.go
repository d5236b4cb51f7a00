package archive

import (
	"testing"

	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

func TestManifestHasTheLowestPossibleFormat(t *testing.T) {
	plain, extended := []byte{2}, []byte{catalogue.Extended, 2}
	for want, owners := range map[int][]Owner{
		1: {{Record: plain, Groups: [][]byte{plain}}},
		2: {{Record: extended, Groups: [][]byte{plain}}, {Record: plain}},
		3: {{Record: extended}, {Record: plain, Groups: [][]byte{plain, extended}}},
		4: {{Record: append([]byte{catalogue.Extended}, extended...)}, {Groups: [][]byte{extended}}},
		5: {{Record: append([]byte{catalogue.Extended, catalogue.Extended}, extended...)}},
	} {
		if got := (&Manifest{Owners: owners}).format(); got != want {
			t.Errorf("the format is %d, want %d", got, want)
		}
	}
}
