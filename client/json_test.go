package client

import (
	"reflect"
	"sync"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

func TestLostFieldFindsOnlyUnexportedData(t *testing.T) {
	type refund struct{ cents int }
	type base struct{ ID int }
	type complete struct {
		base
		sync.Mutex
		At     time.Time
		Next   *complete
		Job    Handle[int]
		Policy *almanacv1.GroupPolicy
		cache  int `json:"-"`
		_      int
	}
	for want, values := range map[string][]any{
		"":                    {1, struct{}{}, map[int64]any{}, &complete{cache: 1}},
		"client.refund.cents": {refund{1}, map[int][]*refund{}, struct{ refund }{}, struct{ All [1]refund }{}},
	} {
		for _, value := range values {
			if got := lostField(reflect.TypeOf(value), map[reflect.Type]bool{}); got != want {
				t.Errorf("%T loses %q, want %q", value, got, want)
			}
		}
	}
}
