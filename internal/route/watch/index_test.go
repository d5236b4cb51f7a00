package watch

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/test/property"
)

func TestIndexFindsExactlyThePartsThatContainAKey(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		var x index
		var parts []*part
		letter := rapid.ByteRange('a', 'p')
		for id := range uint64(rapid.IntRange(1, 80).Draw(t, "steps")) {
			if i := rapid.IntRange(0, 3*len(parts)).Draw(t, "victim"); i < len(parts) {
				x.remove(parts[i])
				parts = slices.Delete(parts, i, i+1)
			} else {
				a, b := letter.Draw(t, "start"), letter.Draw(t, "end")
				parts = append(parts, &part{id: id, span: base.Span{Start: []byte{min(a, b)}, End: []byte{max(a, b) + 1}}})
				x.add(parts[len(parts)-1])
			}
			key := []byte{letter.Draw(t, "key")}
			var got, want []uint64
			x.visit(key, func(p *part) { got = append(got, p.id) })
			for _, p := range parts {
				if p.span.ContainsKey(key) {
					want = append(want, p.id)
				}
			}
			if slices.Sort(got); !slices.Equal(got, want) || len(x.all(nil)) != len(parts) {
				t.Fatalf("%q is in %v, want %v", key, got, want)
			}
		}
	})
}
