package cronos

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
)

func TestIsBusyOnlyIfNothingWaitsForTheCommit(t *testing.T) {
	single := &ack{mayWait: true}
	packed := &ack{mayWait: true}
	packed.others = make([]base.Position, minBusyEvents)
	many := slices.Repeat([]*ack{single}, minBusyEvents)
	for name, test := range map[string]struct {
		committed []*ack
		waiting   int
		want      bool
	}{
		"many acks":                   {many, 0, true},
		"few acks":                    {many[1:], 1, false},
		"an ack that frees its key":   {append(slices.Clone(many), &ack{}), 0, false},
		"a client that waits":         {[]*ack{packed}, 0, false},
		"a client that has sent more": {[]*ack{packed}, 1, true},
	} {
		if got := isBusy(test.committed, test.waiting); got != test.want {
			t.Errorf("%s: got %t", name, got)
		}
	}
}

func TestGatherEndsAfterItsDelay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		waiting := make(chan *ack, 1)
		time.AfterFunc(gatherDelay/2, func() { waiting <- &ack{} })
		began := time.Now()
		if batch := gather(t.Context(), nil, waiting); len(batch) != 1 || time.Since(began) != gatherDelay {
			t.Errorf("got %d acks after %v", len(batch), time.Since(began))
		}
	})
}
