package events

import (
	"reflect"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A publish whose outcome is unknown is retried with the same parts, whichever other requests share
// the command (K10).
func TestPublishRetriesUnknownOutcome(t *testing.T) {
	bubble(t, func(t *testing.T, p *publishing) {
		topic, _ := p.g.topics.get("t", p.now.Mono())
		publish := func(number uint64, ids ...string) *outcome {
			events := make([]timeline.NewEvent, len(ids))
			for i, id := range ids {
				events[i].MessageID = id
			}
			o := &outcome{}
			pub, _ := p.g.newPublication(t.Context(), &topic,
				Batch{Request: base.RequestID{Client: 1, Number: number}, Events: events})
			go func() {
				ctx, cancel := p.g.router.WithTimeout(t.Context())
				defer cancel()
				o.err = pub.publish(ctx, nil)
				o.results, o.done = pub.results, true
			}()
			synctest.Wait()
			return o
		}
		parts := func(n int) map[base.RequestID][]timeline.Part {
			c, err := command.Decode(p.tap.calls[n].Body)
			if err != nil {
				t.Fatal(err)
			}
			all := make(map[base.RequestID][]timeline.Part)
			for _, b := range c.Body.(*timeline.Publish).Batches {
				for _, part := range b.Parts {
					all[part.Request] = append(all[part.Request], part)
				}
			}
			return all
		}
		one := publish(1, "a", "b", "c", "d")
		two := publish(2, "e")
		first := parts(0)
		p.fail(0, fault.New(fault.UnknownOutcome, "who knows"))
		waited := p.sent(1)
		pass(200 * time.Millisecond)
		last := len(p.tap.calls) - 1
		if one.done || two.done || len(first) != 1 {
			t.Fatalf("%+v, %+v; %v", one, two, first)
		}
		for id, want := range first {
			if got := parts(last)[id]; len(want) != 2 || !reflect.DeepEqual(got, want) {
				t.Errorf("the parts were %v, then %v", want, got)
			}
		}
		ids := p.sent(last)
		p.answer(last, ids)
		p.published(one, last, ids, "a", "b", "c", "d")
		p.answer(1, waited)
		p.published(two, 1, waited, "e")
	})
}
