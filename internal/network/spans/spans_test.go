package spans

import (
	"testing"

	"github.com/almanacdb/almanac/internal/test/leaktest"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

func FuzzParse(f *testing.F) {
	f.Add("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01")
	f.Add("00-00000000000000000000000000000000-00f067aa0ba902b7-01")
	f.Fuzz(func(t *testing.T, text string) {
		if s := Parse(text); !Parse(Format(s)).Equal(s) {
			t.Errorf("%q became %q", text, Format(s))
		}
	})
}
