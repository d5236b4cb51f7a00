package replica

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A later feature level changed the meaning of a cancel. Until all nodes support that level,
// cancels keep the old behaviour. After that, a cancel first raises the range's level (K12).
func TestChangedCommandRaisesFeatureLevelOnceSupported(t *testing.T) {
	g := newRig(t, topicRange)
	g.r.state.FeatureLevel, g.r.opts.Features = timeline.Level-1, &Features{}
	g.serve()
	for _, all := range []uint32{timeline.Level - 1, timeline.Level} {
		g.r.opts.Features.Raise(all)
		env, err := command.Encode(command.Header{Kind: command.KindCancel, SpanEpoch: 1},
			&timeline.Cancel{Partition: base.PartitionID{Topic: topic}, Events: []timeline.Ref{{MessageID: "a"}}})
		g.must(err)
		p, o := proposal(env)
		g.turn(p)
		g.commit()
		g.commit()
		if o.done != 1 || o.err != nil || o.result.Rejection != nil || g.r.state.FeatureLevel != all {
			t.Errorf("with nodes of level %d, a cancel was %v, and the range has level %d",
				all, o, g.r.state.FeatureLevel)
		}
	}
}
