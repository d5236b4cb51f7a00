package grpcapi

import (
	"slices"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

func TestStatusAndOverviewReportSameProblems(t *testing.T) {
	_, c, _ := overviewed(t)
	overview, err := c.Overview(testContext(t), &almanacv1.OverviewRequest{})
	if err != nil {
		t.Fatal(err)
	}
	status, err := c.Status(testContext(t), &almanacv1.StatusRequest{})
	if err != nil {
		t.Fatal(err)
	}
	var want []string
	for _, p := range overview.Problems {
		want = append(want, p.Text)
	}
	if !slices.Equal(status.Problems, want) ||
		!slices.Contains(want, "group mailer of topic orders has no subscriber") {
		t.Errorf("the status has %q, and the overview has %q", status.Problems, want)
	}
}
