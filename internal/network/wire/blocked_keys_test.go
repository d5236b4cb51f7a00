package wire

import (
	"bytes"
	"testing"

	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func TestStatusKeepsBlockedKeys(t *testing.T) {
	want := timeline.GroupStatus{Group: timeline.Group{Start: timeline.StartLatest, BlockedKeys: 300}, Lag: 7}
	var got timeline.GroupStatus
	d := codec.NewReader(appendStatus(nil, &want))
	readStatus(&d, &got)
	if err := d.End("a status"); err != nil || got != want {
		t.Errorf("got %+v, %v; want %+v", got, err, want)
	}
}

func TestDeadLetterKeepsItsBlock(t *testing.T) {
	want := timeline.DeadLetter{Reason: timeline.DeadAttempts, BlocksKey: true}
	var got timeline.DeadLetter
	encoded := appendDeadLetter(nil, &want)
	d := codec.NewReader(encoded)
	readDeadLetter(&d, &got)
	if !got.BlocksKey || got.Reason != want.Reason || !bytes.Equal(appendDeadLetter(nil, &got), encoded) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}
