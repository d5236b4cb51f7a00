package replica

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A request that waits for a new leader is served before that leader first dispatches events.
func TestJobsIncludesDeliveriesOfEarlierLeader(t *testing.T) {
	g := subscribed(t)
	g.anchored(1000)
	p := base.PartitionID{Topic: topic}
	found := g.do(publish("running", 0), base.TimestampAt(1002)).result.Published[0]
	env, err := command.Encode(command.Header{Kind: command.KindAssign, SpanEpoch: 1}, &timeline.Assign{
		List: []timeline.Assignment{{
			GroupPartition: timeline.GroupPartition{Partition: p, Group: 1}, Position: found.Position,
			Attempt: 1, Member: 7, Kind: timeline.PollingMember, AtMS: 1000, LeftMS: 600_000,
		}},
	})
	g.must(err)
	g.do(env, 0)
	g.m.follow(102, 99)
	g.commit()
	g.m.lead()
	var page wire.Jobs
	g.turn(&Jobs{
		Request: wire.JobsRequest{Topic: topic, Group: 1, To: 1, Running: true, Limit: 10},
		Done:    func(got wire.Jobs, failed error) { page, err = got, failed },
	})
	g.commit()
	if len(page.List) != 1 || err != nil {
		t.Errorf("the running jobs are %+v: %v", page.List, err)
	}
}

// The next leader needs the name if the job is cancelled, and retention deletes its event.
func TestExtensionKeepsTheNameInTheFirstTurnOfALeader(t *testing.T) {
	g := subscribed(t)
	g.anchored(1000)
	p := base.PartitionID{Topic: topic}
	found := g.do(publish("running", 0), base.TimestampAt(1002)).result.Published[0]
	env, err := command.Encode(command.Header{Kind: command.KindAssign, SpanEpoch: 1}, &timeline.Assign{
		List: []timeline.Assignment{{
			GroupPartition: timeline.GroupPartition{Partition: p, Group: 1}, Position: found.Position,
			Attempt: 1, Member: 7, Kind: timeline.PollingMember, AtMS: 1000, LeftMS: 600_000, NameHash: 5,
		}},
	})
	g.must(err)
	g.do(env, 0)
	g.m.follow(102, 99)
	g.commit()
	g.m.lead()
	g.turn(&Extend{
		Request: wire.Extend{
			Topic: topic, Group: 1, Member: wire.Member{ID: 7, Kind: timeline.PollingMember},
			Claims: []wire.Claim{{Position: found.Position, Attempt: 1, ExtendMS: 900_000}},
		},
		Done: func(_ wire.Extended, err error) { g.must(err) },
	}, &Yield{Done: g.must}) // This records the extension before the turn dispatches events.
	g.commit() // the first entry of the term
	g.commit()
	list, err := timeline.Assignments(g.r.opts.Engine, p)
	g.must(err)
	if len(list) != 1 || list[0].LeftMS <= 600_000 || list[0].NameHash == 0 {
		t.Errorf("the assignments are %+v, want one with the new deadline and a name", list)
	}
}
