package client

import (
	"fmt"
	"testing"
)

func TestWithLineageCountsEqualChildrenAndReplacesForwardedHeaders(t *testing.T) {
	child := NewEvent{
		Headers:     []Header{{headerTask, []byte("t")}, {"almanac-parent", []byte("forwarded")}},
		OrderingKey: []byte("k"),
		Payload:     []byte(`{"b": "<é", "a": 1}`),
	}
	const hash = "gui27vDS" // of 1:t1:k17:{"a":1,"b":"<é"}
	cronJob := &Event{Topic: "mail", Partition: 3, Position: Position{DueMS: 5, Sequence: 7}}
	children := []NewEvent{child, child}
	for i, e := range withLineage(children, hashChildren(children), cronJob, "key") {
		want := fmt.Sprintf("[{task t} {almanac-parent mail//3/5-7} {almanac-seed key/%s/%d}]", hash, i)
		if got := fmt.Sprintf("%s", e.Headers); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}
