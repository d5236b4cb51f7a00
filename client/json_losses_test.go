package client

import (
	"math/big"
	"strings"
	"sync"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

type booking struct {
	time.Time
	Room string
}

type encodedByValue booking
type encodedByPointer booking

func (encodedByValue) MarshalJSON() ([]byte, error)    { return nil, nil }
func (*encodedByPointer) MarshalJSON() ([]byte, error) { return nil, nil }

func TestClientWarnsOnlyOfDataThatJSONLoses(t *testing.T) {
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
	type other base
	type ambiguous struct {
		base
		*other
	}
	type tagged struct {
		base
		other `json:"other"`
	}
	cycle := map[string]any{"none": nil}
	cycle["a"], cycle["b"] = cycle, cycle
	for want, values := range map[string][]any{
		"": {
			nil, 1, struct{}{}, map[int64]any{}, &complete{cache: 1}, tagged{}, cycle,
			encodedByValue{}, &encodedByPointer{}, struct{ time.Time }{},
			&struct{ N big.Int }{}, []big.Int{}, map[int]*big.Int{}, map[int]time.Time{},
		},
		"big.Int that is passed by value": {
			big.Int{}, &map[int]big.Int{}, []any{big.Int{}}, map[int]struct{ N [1]big.Int }{},
		},
		`"ID" of client.ambiguous`: {ambiguous{}},
		"client.booking.Room":      {booking{}, []*booking{}},
		"client.refund.cents": {
			refund{1}, map[int][]*refund{}, struct{ refund }{}, struct{ All [1]refund }{},
			map[string]any{"a": []any{1, &refund{}}}, struct{ Data any }{refund{}},
		},
	} {
		for _, value := range values {
			var got string
			c := &Client{onWarning: func(message string) { got = message }}
			c.warnIfLossy(value)
			if !strings.Contains(got, want) || (want == "" && got != "") {
				t.Errorf("%T loses %q, want %q", value, got, want)
			}
		}
	}
}
