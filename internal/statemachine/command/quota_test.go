package command

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/recur"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func TestGrowthNeedsQuotaFromItsFeatureLevel(t *testing.T) {
	id := base.PartitionID{Topic: 4}
	for kind, resize := range map[Kind]func(payload []byte) any{
		KindMove: func(payload []byte) any {
			return &timeline.Move{
				Partition: id, Event: timeline.Ref{MessageID: "a"}, DueMS: 9000, Replace: true, Payload: payload,
			}
		},
		KindChangeSchedule: func(payload []byte) any {
			return &timeline.ChangeSchedule{
				Partition: id, Name: "s", Op: timeline.PutSchedule,
				Definition: timeline.Definition{Rule: recur.Rule{EveryMS: 1000}, Payload: payload},
			}
		},
	} {
		for _, level := range []uint32{timeline.GrowthLevel - 1, timeline.GrowthLevel} {
			v, st := newView(), newState()
			st.Descriptor.Span = keys.PartitionSpan(4, 0, 1)
			st.FeatureLevel = kind.Level(level)
			now := base.TimestampAt(500)
			rejects := func(k Kind, body any) bool {
				t.Helper()
				now++
				res, err := Apply(v, st, mustEncode(t, Header{Kind: k, SpanEpoch: 3, Timestamp: now}, body), Local{})
				if err != nil || (res.Rejection != nil && res.Rejection.Kind != fault.QuotaExceeded) {
					t.Fatalf("%v: %+v, %v", k, res, err)
				}
				return res.Rejection != nil
			}
			rejects(KindPublish, &timeline.Publish{Batches: []timeline.Batch{
				{Partition: id, Events: []timeline.NewEvent{{MessageID: "a", DueMS: 8000}}},
			}})
			for _, step := range []struct {
				quota, size uint64
				over        bool
			}{{1000, 1100, true}, {1000, 800, false}, {1, 700, false}, {1, 701, true}, {0, 5000, false}} {
				st.Policy.QuotaBytes = step.quota
				got := rejects(kind, resize(make([]byte, step.size)))
				if got != (step.over && level == timeline.GrowthLevel) {
					t.Errorf("%v at level %d, %+v: rejected is %v", kind, level, step, got)
				}
			}
		}
	}
}
