package cronos

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
)

func FuzzParseDeliveryID(f *testing.F) {
	id := deliveryID{groupName: groupName{"topic", "group"}, first: apimsg.DeliveryID{Attempt: 1}}
	f.Add(id.String())
	id.member = 7
	id.others = []base.Position{{DueMS: 9, Seq: 5}, {DueMS: 10, Seq: 2}}
	if _, err := parseDeliveryID(id.String()); err != nil {
		f.Error(err)
	}
	f.Add(id.String())
	f.Add("a/b/c/d")
	f.Fuzz(func(t *testing.T, text string) {
		if d, err := parseDeliveryID(text); err == nil && d.String() != text {
			t.Errorf("%q was read as %q", text, d.String())
		}
	})
}
