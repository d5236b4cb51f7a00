package upgrade

import (
	"testing"

	"github.com/almanacdb/almanac/internal/test/leaktest"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

// An invalid delay must count as off, and a valid one must mean the same as the text that shows it.
func FuzzParseDelay(f *testing.F) {
	for _, value := range []string{"", "off", "0", "9s", "10s", "72h", "-1h", "1d"} {
		f.Add(value)
	}
	f.Fuzz(func(t *testing.T, value string) {
		delay, ok := parseDelay(value)
		if delay != 0 && (!ok || delay < minDelay) {
			t.Errorf("%q is a delay of %v", value, delay)
		}
		if again, _ := parseDelay(settingOf(value).Value); again != delay {
			t.Errorf("%q is a delay of %v, but is shown as %v", value, delay, again)
		}
	})
}
