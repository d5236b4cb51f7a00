package replica

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Later feature levels changed the meaning of a cancel, so a cancel first raises the range's level
// (K12). That needs no heartbeat response, because every cluster has command.MinLevel.
func TestChangedCommandRaisesFeatureLevel(t *testing.T) {
	g := newRig(t, topicRange)
	g.r.state.FeatureLevel, g.r.opts.Features = timeline.Level-1, &Features{}
	g.serve()
	env, err := command.Encode(command.Header{Kind: command.KindCancel, SpanEpoch: 1},
		&timeline.Cancel{Partition: base.PartitionID{Topic: topic}, Events: []timeline.Ref{{MessageID: "a"}}})
	g.must(err)
	p, o := proposal(env)
	g.turn(p)
	g.commit()
	g.commit()
	want := command.KindCancel.Level(command.MinLevel)
	if o.done != 1 || o.err != nil || o.result.Rejection != nil || g.r.state.FeatureLevel != want {
		t.Errorf("the cancel was %v, and the range has level %d, want %d", o, g.r.state.FeatureLevel, want)
	}
}
