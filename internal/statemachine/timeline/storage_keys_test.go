package timeline

import (
	"bytes"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// A key's suffix is valid only if encoding its contents yields the same bytes.
func FuzzDecodeKeySuffixes(f *testing.F) {
	f.Add([]byte{})
	for _, suffix := range [][]byte{
		keys.AppendOrdered(nil, 300), keys.AppendOrdered([]byte{7}, 300),
		keys.AppendPosition(nil, base.Position{DueMS: 1, Seq: 2}),
	} {
		f.Add(suffix)
		f.Add(append(suffix, 0))
	}
	f.Fuzz(func(t *testing.T, suffix []byte) {
		if n, valid := decodeFinalNumber(suffix); valid && !bytes.Equal(suffix, keys.AppendOrdered(nil, n)) {
			t.Errorf("%x decodes as the number %d", suffix, n)
		}
		if at, valid := decodeFinalPosition(suffix); valid && !bytes.Equal(suffix, keys.AppendPosition(nil, at)) {
			t.Errorf("%x decodes as the position %v", suffix, at)
		}
		b, valid := decodeBucket(suffix)
		if valid && !bytes.HasPrefix(suffix, keys.AppendOrdered([]byte{b.level}, b.number)) {
			t.Errorf("%x decodes as the bucket %v", suffix, b)
		}
	})
}
