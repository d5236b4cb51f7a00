package observe

import (
	"reflect"
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
)

// Join sets every callback, including any that is added to Listener later, and each callback
// notifies all listeners.
func TestJoinNotifiesAllListeners(t *testing.T) {
	l := reflect.ValueOf(Listener{}).Type()
	for i := range l.NumField() {
		var order []int
		var all []Listener
		for n := range 2 {
			one := Listener{}
			reflect.ValueOf(&one).Elem().Field(i).
				Set(reflect.MakeFunc(l.Field(i).Type, func([]reflect.Value) []reflect.Value {
					order = append(order, n)
					return nil
				}))
			all = append(all, one, Listener{})
		}
		f := reflect.ValueOf(Join(all...)).Elem().Field(i)
		if f.IsNil() {
			t.Errorf("%s is not set", l.Field(i).Name)
			continue
		}
		f.Call([]reflect.Value{reflect.Zero(f.Type().In(0))})
		if !slices.Equal(order, []int{0, 1}) {
			t.Errorf("%s tells %v", l.Field(i).Name, order)
		}
	}
}

func TestJoinedListenerDoesNotAllocate(t *testing.T) {
	won := base.RangeID(0)
	l := Join(Listener{LeadershipWon: func(l Leadership) { won = l.Range }})
	if n := testing.AllocsPerRun(100, func() {
		l.LeadershipWon(Leadership{Range: 7, Term: 1})
		l.Busy(Range)
	}); n != 0 || won != 7 {
		t.Errorf("%v allocations, range %d", n, won)
	}
}
