package client

import (
	"bytes"
	"fmt"
	"reflect"
	"slices"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// A child's result may be any bytes, and must not keep its parent from storing the outcomes.
func FuzzChunkOfOutcomes(f *testing.F) {
	f.Add([]byte(`{"a": 1}`))
	f.Add([]byte("not JSON"))
	f.Add(bytes.Repeat([]byte("1"), maxValueBytes))
	f.Fuzz(func(t *testing.T, result []byte) {
		chunk := encodeChunk([]*almanacv1.JobRecord{{Result: result}, {Result: result}})
		outcomes, err := decodeValue[[]childOutcome]("the chunk", chunk)
		if err != nil || len(outcomes) == 0 || len(chunk) > maxValueBytes {
			t.Errorf("a chunk of %d bytes has %d outcomes: %v", len(chunk), len(outcomes), err)
		}
	})
}

func TestMatchOutcomesRecognizesAChildByPayloadKeyAndTask(t *testing.T) {
	published := []NewEvent{
		{Payload: []byte(`{"a":1,"b":9007199254740992}`)}, {Payload: []byte(`{"a":1,"b":9007199254740993}`)},
		{OrderingKey: []byte("k")}, {Headers: []Header{{headerTask, []byte("k")}}}, {}, {},
	}
	var stored []childOutcome
	for i := range published {
		stored = append(stored, childOutcome{Error: fmt.Sprint(i)})
	}
	want := func(hashes []string, children []NewEvent, order string) {
		t.Helper()
		outcomes, matched := matchOutcomes(stored, hashes, hashChildren(children))
		got := fmt.Sprint(matched, " ")
		for _, o := range outcomes {
			got += o.Error
		}
		if got != order {
			t.Errorf("got %s, want %s", got, order)
		}
	}
	hashes := hashChildren(published)
	later := slices.Clone(published)
	slices.Reverse(later)
	later[0] = NewEvent{Due: time.Now(), Headers: []Header{{"traceparent", []byte("other")}}}
	later[5].Payload = []byte(`{"b": 9007199254740992, "a": 1}`)
	want(hashes, later, "true 453210")
	want(nil, later, "true 012345") // as stored by 0.2.0
	want(nil, later[1:], "false 012345")
	later[2] = NewEvent{}
	want(hashes, later, "false 012345")
}

func TestChildBatchOmitsHashesThatDoNotFit(t *testing.T) {
	children := slices.Repeat([]NewEvent{{OrderingKey: make([]byte, 189)}}, 1000)
	tx := &Tx{transaction: new(transaction)}
	batch := must[childBatch](t)(publishChildren(tx, "t", children, hashChildren(children)))
	must[[]byte](t)(encodeValue("the batch", batch, maxValueBytes))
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
