package command

import (
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func TestCancelAndMoveTakeEffectOnce(t *testing.T) {
	id, ref := base.PartitionID{Topic: 4}, timeline.Ref{MessageID: "a"}
	for kind, body := range map[Kind]any{
		KindCancel: &timeline.Cancel{Partition: id, Events: []timeline.Ref{ref}, First: 7},
		KindMove:   &timeline.Move{Partition: id, Event: ref, DelayMS: 5},
	} {
		v, st, nowMS := newView(), newState(), int64(1000)
		st.Descriptor.Span = keys.PartitionSpan(4, 0, 1)
		apply := func(k Kind, client uint64, body any) Result {
			t.Helper()
			h := Header{Kind: k, SpanEpoch: st.Descriptor.SpanEpoch}
			if client != 0 {
				h.Request = base.RequestID{Client: client, Number: base.RequestNumberAt(1000)}
			}
			if nowMS++; k.NeedsTimestamp() {
				h.Timestamp = base.TimestampAt(nowMS)
			}
			env, err := Encode(h, body)
			if err != nil {
				t.Fatal(err)
			}
			res, err := Apply(v, st, env, Local{Respond: true})
			if err != nil {
				t.Fatal(err)
			}
			return res
		}
		publish := &timeline.Publish{
			Batches: []timeline.Batch{{Partition: id, Events: []timeline.NewEvent{{MessageID: "a", DelayMS: 60_000}}}},
		}

		first := apply(kind, 1, body).Changes
		apply(KindPublish, 0, publish)
		if late := apply(kind, 1, body).Changes; first[0].Result != timeline.ResultNotFound ||
			!slices.Equal(late, first) {
			t.Errorf("%v: got %v before the publish, and %v for a delayed attempt", kind, first, late)
		}
		first = apply(kind, 2, body).Changes
		if retry := apply(kind, 2, body).Changes; first[0].Result == timeline.ResultNotFound ||
			!slices.Equal(retry, first) {
			t.Errorf("%v: got %v for another request, and %v for its retry", kind, first, retry)
		}
		nowMS += 2 * RequestWindow.Milliseconds()
		apply(KindPublish, 0, publish) // removes the records
		if f := apply(kind, 1, body).Rejection; f == nil || f.Kind != fault.UnknownOutcome {
			t.Errorf("%v: got %v for an attempt whose record is gone", kind, f)
		}
	}
}
