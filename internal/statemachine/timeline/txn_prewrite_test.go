package timeline

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Attempts of the same request lock each other out of a partition. Requests without an ID do not.
func TestPrepareExcludesOtherAttemptsOfSameRequest(t *testing.T) {
	named := base.RequestID{Client: 1, Number: base.RequestNumberAt(1000)}
	for _, x := range []struct {
		name          string
		first, second base.RequestID
		want          fault.Kind
	}{
		{"one request", named, named, fault.Locked},
		{"two requests", named, base.RequestID{Client: 2, Number: named.Number}, 0},
		{"without names", base.RequestID{}, base.RequestID{}, 0},
	} {
		t.Run(x.name, func(t *testing.T) {
			v := newView(t)
			prepare := func() *Preparation {
				p, err := Prepare(NewEnv(v, at(1000), &untilDue, WaitingLevel, true),
					[]Item{{Partition: testPartition, Publish: &NewEvent{Payload: []byte("x")}}})
				if err != nil {
					t.Fatal(err)
				}
				return p
			}
			if _, err := prepare().Mark(base.Holder{Attempt: base.Attempt{Random: 7}, Request: x.first}); err != nil {
				t.Fatal(err)
			}
			if err := prepare().Locked(x.second); fault.KindOf(err) != x.want {
				t.Errorf("the second one hears %v", err)
			}
		})
	}
}
