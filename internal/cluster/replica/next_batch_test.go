package replica

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
)

// appendPublish appends a publish of a due event, and lets a quorum acknowledge that round. The
// publish is not committed yet.
func (g *rig) appendPublish(id string) {
	p, _ := proposal(publish(id, 0))
	g.turn(p)
	g.grant(base.TimestampAt(1001))
	g.m.confirmed = g.now
}

func TestE7RoundOfAPublishConfirmsItsDelivery(t *testing.T) {
	subscribe := func(g *rig) { g.open(1, 1) }
	appendPublish := func(g *rig) { g.appendPublish("e") }
	commit := (*rig).commit
	loseResponses := func(g *rig) { g.m.confirmed-- }
	stall := func(g *rig) { g.now = g.now.Add(maxSharedRoundAge + time.Millisecond) }
	for name, c := range map[string]struct {
		steps  []func(*rig)
		shared bool
	}{
		"to a member that was waiting":        {[]func(*rig){subscribe, appendPublish, commit}, true},
		"not if only an earlier round ended":  {[]func(*rig){subscribe, appendPublish, loseResponses, commit}, false},
		"not long after the round":            {[]func(*rig){subscribe, appendPublish, stall, commit}, false},
		"not to a member that came after it":  {[]func(*rig){appendPublish, subscribe, commit}, false},
		"not to a member that came afterward": {[]func(*rig){appendPublish, commit, subscribe}, false},
		"not to a member that comes with the commit": {
			[]func(*rig){appendPublish, func(g *rig) { g.m.commitTo(g.m.st.LastIndex) }, subscribe}, false,
		},
	} {
		t.Run(name, func(t *testing.T) {
			g := newRig(t, topicRange)
			g.serve()
			g.do(createGroup(1), base.TimestampAt(1000))
			for _, step := range c.steps {
				step(g)
			}
			if ids := g.deliveries(); (ids != nil) != c.shared || (g.m.begun == 0) != c.shared {
				t.Fatalf("the leader has delivered %v, and has begun the rounds %v", ids, g.m.rounds)
			}
			g.m.confirmed = g.now
			g.turn()
			if ids := g.deliveries(); (ids == nil) != c.shared {
				t.Errorf("after another round, the leader has delivered %v", ids)
			}
		})
	}
}

func TestE7RoundOfAPublishConfirmsNoLaterBatch(t *testing.T) {
	g := newRig(t, topicRange)
	g.serve()
	g.do(createGroup(1), base.TimestampAt(1000))
	g.do(createGroup(2), base.TimestampAt(1000)+base.TimestampStep)
	g.open(1, 1)
	g.appendPublish("e")
	g.commit()
	if ids := g.deliveries(); len(ids) != 1 {
		t.Fatalf("the first group has received %v", ids)
	}
	g.open(2, 2)
	if ids := g.deliveries(); ids != nil {
		t.Errorf("the second group has received %v without a round", ids)
	}
}
