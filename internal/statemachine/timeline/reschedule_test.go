package timeline

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
)

// The response to a move is lost, and the event falls due at its new time before the retry arrives.
// The retry still reports that the event was moved. A different move is too late.
func TestMoveRetriedAfterEventFallsDue(t *testing.T) {
	v := newView(t)
	policy := &base.TopicPolicy{}
	p := &Publish{
		Batches: []Batch{
			{Partition: testPartition, Events: []NewEvent{{MessageID: "a", DueMS: 2000, Payload: []byte("x")}}},
		},
	}
	if _, err := ApplyPublish(testEnv(v, at(1000), policy), at(1000), p); err != nil {
		t.Fatal(err)
	}
	move := func(atMS int64, m Move) Changed {
		t.Helper()
		m.Partition, m.Event = testPartition, Ref{MessageID: "a"}
		c, err := ApplyMove(testEnv(v, at(atMS), policy), at(atMS), &m)
		if err != nil {
			t.Fatal(err)
		}
		return c
	}
	to := Move{DueMS: 3000, Replace: true, Payload: []byte("y")}
	first := move(1500, to)
	if again := move(3500, to); first.Result != ResultMoved || again != first {
		t.Errorf("answered %v, and repeated %v", first, again)
	}
	for _, other := range []Move{{DueMS: 4000}, {DelayMS: 10}, {DueMS: 3000, Replace: true, Payload: []byte("z")}} {
		if c := move(3600, other); c != (Changed{ResultDue, first.Position}) {
			t.Errorf("%+v is answered %v", other, c)
		}
	}
}
