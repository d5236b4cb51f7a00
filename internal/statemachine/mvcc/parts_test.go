package mvcc

import (
	"bytes"
	"slices"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
)

// inParts reads a span that is cut at some keys, as several ranges do.
func inParts(t *rapid.T, v *strictView, s base.Span, o RangeOptions, cuts []string) RangeResult {
	var parts []RangeResult
	found := int64(0)
	slices.Sort(cuts)
	for _, cut := range append(cuts, "") {
		part := s
		if cut != "" {
			if !s.ContainsKey([]byte(cut)) || bytes.Equal(s.Start, []byte(cut)) {
				continue
			}
			part.End = []byte(cut)
		}
		res, err := Range(v, part, o.Part(found), nil)
		if err != nil {
			t.Fatal(err)
		}
		parts, found = append(parts, res), found+int64(len(res.KVs))
		s.Start = part.End
	}
	return o.Merge(parts)
}
