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
		"eu":                  `"eu" is not KEY=VALUE`,
		"=eu":                 "is not KEY=VALUE",
		"zone=":               "is not KEY=VALUE",
		"zone=a,":             "is not KEY=VALUE",
		"zone=a=b":            "an equals sign",
		"zone=a b":            "a space",
		"zone=\x01":           "can't be printed",
		"zone=\xff":           "can't be printed",
		"zone=a,zone=b":       "two labels zone",
		"a=1,b=2,c=3,d=4,e=5": "has 5 labels",
		base.Locality("a=" + strings.Repeat("x", 63)): "has 65 bytes",
	} {
		if err := CheckLocality(bad); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want %q", bad, err, want)
		}
	}
}
