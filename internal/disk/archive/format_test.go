package archive

import (
	"testing"

	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

func TestManifestHasFormat6OnlyForTopicsOfLevel10(t *testing.T) {
	marked := func(n int) Owner { return Owner{Record: catalogue.Mark([]byte{2}, n)} }
	for want, owners := range map[int][]Owner{
		5: {marked(catalogue.KeyspaceMarks), marked(catalogue.Format5Marks)},
		6: {marked(catalogue.KeyspaceMarks), marked(catalogue.Format6Marks), marked(catalogue.Format5Marks)},
	} {
		if got := (&Manifest{Owners: owners}).format(); got != want {
			t.Errorf("the format is %d, want %d", got, want)
		}
	}
}
