package grpcapi

import (
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
)

func TestOperators(t *testing.T) {
	r := threeNodes()
	r.operators = []wire.Operator{
		{Operator: allocator.Operator{
			Range: 2, Kind: allocator.KindMove, Ordered: true, Runs: true, Step: 2, Percent: 40,
		}, Age: time.Second},
		{Operator: allocator.Operator{Range: 7, Kind: allocator.KindReplace, Runs: true, Step: 1}, Stuck: true},
		{Operator: allocator.Operator{Range: 8, Kind: allocator.KindReduce, Step: 1}},
	}
	c := almanacv1.NewClusterClient(serve(t, r, Limits{}))
	all, err := c.Operators(testContext(t), &almanacv1.OperatorsRequest{All: true})
	if err != nil || len(all.Operators) != 3 {
		t.Fatal(all, err)
	}
	for i, want := range []struct{ origin, state, step string }{
		{"user", "running", "copy the data"}, {"planner", "stuck", "add a replica"},
		{"planner", "waiting", "change the members"},
	} {
		if o := all.Operators[i]; o.Origin != want.origin || o.State != want.state || o.Steps[o.Step-1] != want.step {
			t.Errorf("%v, want %+v", o, want)
		}
	}
	if begun, err := c.Operators(testContext(t), &almanacv1.OperatorsRequest{}); err != nil ||
		len(begun.Operators) != 2 {
		t.Errorf("%v, %v", begun, err)
	}
	_, err = c.Move(testContext(t), &almanacv1.MoveRequest{RangeId: 2, To: 1})
	wantReason(t, err, fault.Invalid)
	_, err = c.CancelOperator(testContext(t), &almanacv1.CancelOperatorRequest{})
	wantReason(t, err, fault.Invalid)
}

func TestSettings(t *testing.T) {
	r := threeNodes()
	r.settings = []allocator.Setting{{Name: "a", Value: "1"}, {Name: "b", Value: "2", Default: "3", Meaning: "m"}}
	c := almanacv1.NewClusterClient(serve(t, r, Limits{}))
	if list, err := c.Settings(testContext(t), &almanacv1.SettingsRequest{}); err != nil || len(list.Settings) != 3 {
		t.Errorf("%v, %v", list, err)
	}
	if s, err := c.Set(testContext(t), &almanacv1.SetRequest{Name: "b", Value: "2"}); err != nil ||
		s.Setting.Value != "2" || s.Setting.Default != "3" {
		t.Errorf("%v, %v", s, err)
	}
}
