package placement

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func TestNewLeaderKnowsAFullKeyspaceWithoutItsReports(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := lead(t)
		setQuota := func(bytes uint64) {
			t.Helper()
			alter := &wire.AlterKeyspace{Name: "default", Quota: &bytes}
			if _, err := p.do(&wire.PlacementRequest{AlterKeyspace: alter}); err != nil {
				t.Fatal(err)
			}
		}
		report := func(live uint64) {
			in(p, func() *allocator.Node {
				r := allocator.Replica{Range: base.DefaultRange, SpanEpoch: 1, Live: live}
				return p.term.view.Report(1, false, []allocator.Replica{r}, nil)
			})
		}
		wantFull := func(when string, want bool) {
			t.Helper()
			<-time.After(quotaInterval)
			if got := in(p, func() *wire.Quotas { return p.term.fullKeyspaces() }); (len(got.Full) == 1) != want {
				t.Fatalf("%s, the full keyspaces are %v", when, got.Full)
			}
			<-time.After(time.Second) // placement updates the catalogue
		}
		newTerm := func() {
			in(p, func() bool { p.term.end(notReady()); return true })
			poll.True(t, "a new term", func() bool { return in(p, func() bool { return p.term != nil && p.term.ready }) })
		}

		setQuota(100)
		report(120)
		wantFull("above the quota", true)
		newTerm()
		wantFull("in a new term", true)
		problems := in(p, func() []wire.Problem { return p.term.quotaProblems() })
		if len(problems) != 1 || !strings.Contains(problems[0].Text, "uses 120 %") {
			t.Errorf("the problems are %v", problems)
		}
		setQuota(1000)
		wantFull("after the quota was raised", false)

		report(1200)
		wantFull("above the new quota", true)
		before := in(p, func() base.Timestamp { return p.term.asOf })
		report(1300)
		wantFull("further above the quota", true)
		if in(p, func() base.Timestamp { return p.term.asOf }) != before {
			t.Error("the growth of a full keyspace changed the catalogue")
		}
		report(10)
		wantFull("after deletes", false)
		newTerm()
		wantFull("in a new term after deletes", false)
	})
}
