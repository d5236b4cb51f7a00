package catalogue

import (
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
)

func TestLocalities(t *testing.T) {
	for _, good := range []base.Locality{
		"", "zone=a", "region=eu,zone=eu-1,rack=7,host=ö", base.Locality("a=" + strings.Repeat("x", 62)),
	} {
		if err := CheckLocality(good); err != nil {
			t.Errorf("%q: %v", good, err)
		}
	}
	for bad, want := range map[base.Locality]string{
		"eu":                  `"eu" must have the form KEY=VALUE`,
		"=eu":                 "must have the form KEY=VALUE",
		"zone=":               "must have the form KEY=VALUE",
		"zone=a,":             "must have the form KEY=VALUE",
		"zone=a=b":            "a second equals sign",
		"zone=a b":            "white space",
		"zone=\x01":           "unprintable characters",
		"zone=\xff":           "unprintable characters",
		"zone=a,zone=b":       "more than one label with the key zone",
		"a=1,b=2,c=3,d=4,e=5": "too many labels (5)",
		base.Locality("a=" + strings.Repeat("x", 63)): "is too long (65 bytes)",
	} {
		if err := CheckLocality(bad); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want %q", bad, err, want)
		}
	}
}
