package cronos

import (
	"testing"

	"github.com/almanacdb/almanac/internal/gateway/apimsg"
)

func FuzzParseDeliveryID(f *testing.F) {
	f.Add(deliveryID{apimsg.DeliveryID{Attempt: 1}.String(), "topic", "group"}.String())
	f.Add("a/b/c/d")
	f.Fuzz(func(t *testing.T, text string) {
		if d, _, err := parseDeliveryID(text); err == nil && d.String() != text {
			t.Errorf("%q was read as %q", text, d)
		}
	})
}
