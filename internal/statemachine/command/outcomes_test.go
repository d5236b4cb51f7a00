package command

import (
	"reflect"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

func TestPublishOutcomesTravelBetweenNodes(t *testing.T) {
	envelope, err := Encode(Header{Kind: KindPrewrite}, &twophase.Prewrite{
		ReportOutcomes: true,
		Items:          []timeline.Item{{Partition: base.PartitionID{Topic: 1}, Publish: &timeline.NewEvent{}}},
	})
	if err != nil {
		t.Fatal(err)
	}
	if c, err := Decode(envelope); err != nil || !c.Body.(*twophase.Prewrite).ReportOutcomes {
		t.Errorf("the prewrite is decoded as %+v, %v", c, err)
	}
	want := []twophase.Response{{Outcomes: []timeline.PublishOutcome{timeline.OutcomeDuplicate, 0}}, {Done: true}}
	got, err := DecodeResult(EncodeResult(nil, &Result{Responses: want}))
	if err != nil || !reflect.DeepEqual(got.Responses, want) {
		t.Errorf("the responses are decoded as %+v, %v", got, err)
	}
}
