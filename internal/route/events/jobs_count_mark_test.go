package events

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func TestJobMarkKeepsTheProgressOfATally(t *testing.T) {
	at := base.Position{DueMS: 5, Seq: 9}
	var m JobMark
	for _, want := range []timeline.TallyMark{
		{Partition: 1, Retry: timeline.RetryTurn{Position: at}},
		{Partition: 1, Retry: timeline.RetryTurn{NotBeforeMS: 7, Position: at}},
		{Partition: 1, Event: at},
		{Partition: 2},
	} {
		m.setTallyMark(want)
		if got := m.tallyMark(); got != want {
			t.Errorf("the mark %+v has become %+v", want, got)
		}
	}
}
