package replica

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

func TestLeaderRecordsLeadOnlyIfAllNodesSupportIt(t *testing.T) {
	const jumpedTo = 1_000_000_000
	for name, test := range map[string]struct {
		level    uint32
		reported bool
		want     base.Lead
	}{
		"finalized":      {command.LeadLevel, true, base.Lead{MS: jumpedTo - 2000, SinceMS: jumpedTo}},
		"mixed cluster":  {command.LeadLevel - 1, true, base.Lead{}},
		"unknown median": {command.LeadLevel, false, base.Lead{}},
	} {
		t.Run(name, func(t *testing.T) {
			g := newRig(t, topicRange, func(o *Options) {
				o.State.Policy.RetentionMS = 100_000
				o.State.FeatureLevel = command.MinLevel
				o.Features = &Features{}
			})
			g.serve()
			g.anchored(1000)
			g.do(publish("", 1000), base.TimestampAt(1000))
			g.r.opts.Features.Raise(test.level)
			g.env.medianMS, g.env.medianReported = 2000, test.reported
			g.anchored(jumpedTo)
			g.sleep(2 * time.Minute)
			if sweeps := len(g.env.asks) > 0; sweeps != (test.want != base.Lead{}) {
				t.Fatalf("the leader sweeps: %v", sweeps)
			}
			if len(g.env.asks) > 0 {
				g.grant(base.TimestampAt(jumpedTo))
				g.commit()
			} else if test.reported {
				g.do(publish("", jumpedTo), base.TimestampAt(jumpedTo))
			}
			st := g.r.state
			if st.Lead != test.want || (st.FeatureLevel == command.LeadLevel) != (test.want != base.Lead{}) {
				t.Errorf("the range has the lead %+v at level %d", st.Lead, st.FeatureLevel)
			}
		})
	}
}

// After an outage, the oracle doubts the skipped time for a while, which looks like a lead.
func TestIdleRangeIsSweptAfterItsLeadEnds(t *testing.T) {
	const dayMS = 24 * 3600 * 1000
	g := newRig(t, topicRange, func(o *Options) {
		o.State.Policy.RetentionMS = dayMS
		o.State.FeatureLevel = command.LeadLevel
		o.Features = &Features{}
		o.Features.Raise(command.LeadLevel)
	})
	g.serve()
	g.anchored(1000)
	g.do(publish("", 1000), base.TimestampAt(1000))
	g.env.medianMS, g.env.medianReported = 2000, true
	g.anchored(2 * dayMS)
	g.sleep(2 * time.Minute)
	g.grant(base.TimestampAt(2 * dayMS))
	g.commit()
	if g.sleep(time.Hour); len(g.env.asks) != 0 {
		t.Fatal("the leader sweeps again although the event has not expired")
	}
	g.env.medianMS = 0
	if g.sleep(time.Hour); len(g.env.asks) != 1 {
		t.Error("the leader does not sweep")
	}
}
