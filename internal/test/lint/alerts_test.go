package lint

import (
	"regexp"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
)

type alertRule struct {
	Alert, Expr, For    string
	Labels, Annotations map[string]string
}

func alertRules(t *testing.T) []alertRule {
	var file struct{ Groups []struct{ Rules []alertRule } }
	if err := yaml.Unmarshal([]byte(document(t, "ops/prometheus/alerts.yaml")), &file); err != nil {
		t.Fatal(err)
	}
	return file.Groups[0].Rules
}

func alertsTable(t *testing.T) string {
	table := "| alert | severity | after | meaning | action |\n|---|---|---|---|---|\n"
	for _, r := range alertRules(t) {
		table += Row("`"+r.Alert+"`", r.Labels["severity"], r.For, r.Annotations["summary"], r.Annotations["description"])
	}
	return table
}

// The reference of metrics is generated from the code, so it lists exactly the metrics that exist.
func TestAlertsAreCompleteAndNameExistingMetrics(t *testing.T) {
	metrics, tests := document(t, "docs/reference/metrics.md"), document(t, "ops/prometheus/alerts_test.yaml")
	metrics += document(t, "docs/operating/outbox.md") // the relay's tests check its table
	for _, r := range alertRules(t) {
		if r.For == "" || r.Labels["severity"] == "" || r.Annotations["summary"] == "" || r.Annotations["description"] == "" {
			t.Errorf("%s lacks a duration, a severity or an annotation", r.Alert)
		}
		if !strings.Contains(tests, `alertname="`+r.Alert+`"`) {
			t.Errorf("alerts_test.yaml does not fire %s", r.Alert)
		}
		for _, name := range regexp.MustCompile(`almanac_\w+`).FindAllString(r.Expr, -1) {
			if !regexp.MustCompile(`(?m)^\| .` + name + `\b`).MatchString(metrics) {
				t.Errorf("%s uses the metric %s, which does not exist", r.Alert, name)
			}
		}
	}
}

// The Prometheus Operator sets the label "service" itself, and ours becomes "exported_service".
func TestGrafanaQueriesRestoreTheServiceLabel(t *testing.T) {
	for line := range strings.Lines(document(t, "ops/grafana/almanac.json")) {
		if strings.Contains(line, "{{service}}") && !strings.Contains(line, "exported_service") {
			t.Errorf("this query ignores exported_service: %s", line)
		}
	}
}
