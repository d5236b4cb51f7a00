package lint

import (
	"regexp"
	"testing"
)

// ops/package/build compares the chart's version with the tag, from which the server gets its own.
func TestChartAndClientsHaveOneVersion(t *testing.T) {
	const npmVersion = `"name": "@almanacdb/client",\s+"version": "(.*)"`
	version := ""
	for _, place := range [][2]string{
		{"ops/helm/almanac/Chart.yaml", `(?m)^(?:version|appVersion): (.*)`},
		{"clients/python/pyproject.toml", `(?m)^version = "(.*)"`},
		{"clients/typescript/package.json", npmVersion},
		{"clients/typescript/package-lock.json", npmVersion},
	} {
		matches := regexp.MustCompile(place[1]).FindAllStringSubmatch(document(t, place[0]), -1)
		if len(matches) == 0 {
			t.Errorf("%s has no version", place[0])
		}
		for _, m := range matches {
			if version == "" {
				version = m[1]
			}
			if m[1] != version {
				t.Errorf("%s has the version %s, but the chart has %s", place[0], m[1], version)
			}
		}
	}
}
