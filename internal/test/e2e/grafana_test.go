//go:build e2e

package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"net/url"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/test/poll"
)

func TestPrometheusAnswersEveryQueryOfTheGrafanaDashboard(t *testing.T) {
	t.Parallel()
	prometheus := programIn(t, "ALMANAC_PROMETHEUS")
	var dashboard struct {
		Templating struct {
			List []struct{ Name, Query string }
		}
		Panels []struct {
			Type, Title string
			Targets     []struct{ Expr, LegendFormat string }
		}
	}
	text, err := os.ReadFile("../../../ops/grafana/almanac.json")
	if err != nil || json.Unmarshal(text, &dashboard) != nil || len(dashboard.Panels) == 0 {
		t.Fatalf("cannot read the dashboard: %v", err)
	}
	c, address := start(t, 3), freeAddresses(t, 1)[0]
	startServer(t, prometheus, "--config.file", fmt.Sprintf(`
global: {scrape_interval: 1s}
scrape_configs: [{job_name: database, static_configs: [{targets: [%q, %q, %q]}]}]
`, c.Nodes[0].HTTP, c.Nodes[1].HTTP, c.Nodes[2].HTTP), "--web.listen-address="+address, "--storage.tsdb.path=data")
	api := "http://" + address + "/api/v1/"
	variable := regexp.MustCompile(`^label_values\((\w+), (\w+)\)$`).FindStringSubmatch(dashboard.Templating.List[1].Query)
	awaitPage(t, 30*time.Second, api+"label/"+variable[2]+"/values?match[]="+variable[1], `["database"]`)

	c.mustRun("topic", "create", "jobs")
	c.mustRun("group", "create", "jobs", "--group", "absent")
	// A rate needs an increase between two scrapes, so the workload repeats while a query is empty.
	work := func() {
		c.mustRun("kv", "put", "key", "value")
		c.cli("topic", "describe", "missing")
		c.mustRun("event", "publish", "jobs", "payload")
		c.mustRun("event", "subscribe", "jobs", "--group", "workers", "--count", "1")
	}
	variables := strings.NewReplacer("$job", "database", "$__rate_interval", "10m")
	for _, panel := range dashboard.Panels {
		if len(panel.Targets) == 0 && panel.Type != "row" {
			t.Errorf("the panel %q has no query", panel.Title)
		}
		for _, target := range panel.Targets {
			// The comparison drops NaN, which an empty histogram returns.
			query := api + "query?query=" + url.QueryEscape("("+variables.Replace(target.Expr)+") >= 0")
			var page string
			poll.Until(t, 10*time.Second, target.Expr, func(context.Context) string {
				if page = awaitPage(t, 10*time.Second, query, "success"); strings.Contains(page, `"value"`) {
					return ""
				}
				work()
				return page
			})
			for _, label := range regexp.MustCompile(`{{(\w+)}}`).FindAllStringSubmatch(target.LegendFormat, -1) {
				if !strings.Contains(page, `"`+label[1]+`":`) {
					t.Errorf("the legend of %q uses the label %s, but the result is %s", panel.Title, label[1], page)
				}
			}
		}
	}
}
