package client

import (
	"fmt"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client/internal/steps"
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

func TestHashChildrenRecognizesAChildByPayloadKeyAndTask(t *testing.T) {
	published := []NewEvent{
		{Payload: []byte(`{"a":1,"b":9007199254740992}`)}, {Payload: []byte(`{"a":1,"b":9007199254740993}`)},
		{OrderingKey: []byte("k")}, {Headers: []Header{{headerTask, []byte("k")}}}, {}, {},
	}
	later := slices.Clone(published)
	slices.Reverse(later)
	later[0] = NewEvent{Due: time.Now(), Headers: []Header{{"traceparent", []byte("other")}}}
	later[5].Payload = []byte(`{"b": 9007199254740992, "a": 1}`)
	indexes, same := steps.PairChildren(hashChildren(published), hashChildren(later))
	if !same || !slices.Equal(indexes, []int{4, 5, 3, 2, 1, 0}) {
		t.Errorf("the reordered children are paired as %v, %t", indexes, same)
	}
	later[2] = NewEvent{}
	if _, same := steps.PairChildren(hashChildren(published), hashChildren(later)); same {
		t.Error("a child of another task counts as the same")
	}
}

func FuzzSortObjectKeys(f *testing.F) {
	f.Add([]byte(`{"b": [1e3], "a": "<\u2028\\u2028"}`))
	f.Add([]byte("1 2"))
	f.Fuzz(func(t *testing.T, payload []byte) {
		sorted := sortObjectKeys(payload)
		want, wasJSON := decodeExactly(payload)
		if got, isJSON := decodeExactly(sorted); isJSON != wasJSON || !reflect.DeepEqual(got, want) {
			t.Errorf("%q became %q", payload, sorted)
		}
	})
}
