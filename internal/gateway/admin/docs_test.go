package admin

import (
	"flag"
	"os"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/test/lint"
)

var rewrite = flag.Bool("rewrite", false, "regenerate the tables of docs/reference/metrics.md")

const metricsDoc = "../../../docs/reference/metrics.md"

// sections are the headings of docs/reference/metrics.md with the first metric of each.
var sections = []struct {
	from  *metric
	title string
}{
	{nodeInfo, "Node"},
	{rangesHeld, "Ranges"},
	{readsServed, "Reads and chains"},
	{oraclePhase, "Oracle"},
	{sessionsOpen, "Events"},
	{requestDuration, "Requests"},
	{transportMessages, "Transport"},
	{stateBytes, "Stores"},
}

// tables returns the table of each section.
func tables() map[string]string {
	all, next, title := make(map[string]string), sections, ""
	for _, m := range table {
		if len(next) > 0 && m == next[0].from {
			title, next = next[0].title, next[1:]
			all[title] = "| metric | meaning |\n|---|---|\n"
		}
		name, help := m.name, m.help
		if len(m.labels) > 0 {
			name += "{" + strings.Join(m.labels, ",") + "}"
		}
		if m.kind == histogram {
			help = "Histogram. " + help
		}
		all[title] += lint.Row("`"+name+"`", help)
	}
	return all
}

func TestMetricsDoc(t *testing.T) {
	all := tables()
	if len(all) != len(sections) {
		t.Fatalf("there are %d tables for %d sections", len(all), len(sections))
	}
	if err := lint.SyncTables(metricsDoc, all, *rewrite); err != nil {
		t.Errorf("%v; run\ngo test ./internal/gateway/admin -run TestMetricsDoc -rewrite", err)
	}
}

// The page must not mention metrics that do not exist.
func TestMetricsDocNamesKnownMetrics(t *testing.T) {
	page, err := os.ReadFile(metricsDoc)
	if err != nil {
		t.Fatal(err)
	}
	for _, word := range strings.FieldsFunc(string(page), func(r rune) bool {
		return r != '_' && (r < 'a' || r > 'z')
	}) {
		if !strings.HasPrefix(word, "almanac_") {
			continue
		}
		known := false
		for _, m := range table {
			known = known || m.name == word
		}
		if !known {
			t.Errorf("%s is not in the table", word)
		}
	}
}
