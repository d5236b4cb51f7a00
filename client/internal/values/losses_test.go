package values

import (
	"encoding/json/jsontext"
	"fmt"
	"math/big"
	"net/netip"
	"net/url"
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

func (encodedByValue) MarshalJSON() ([]byte, error)    { return []byte("1"), nil }
func (*encodedByPointer) MarshalJSON() ([]byte, error) { return []byte("1"), nil }

type money struct{ cents int64 }

func (m money) MarshalJSONTo(e *jsontext.Encoder) error { return e.WriteToken(jsontext.Int(m.cents)) }

type line struct {
	money
	Item string
}

type appended struct{ text string }

func (a appended) AppendText(b []byte) ([]byte, error) { return append(b, a.text...), nil }

type stamped[T any] struct {
	time.Time
	Value T
}

func (stamped[T]) MarshalJSON() ([]byte, error) { return []byte("1"), nil }

func TestEncodeRefusesOnlyDataThatJSONLoses(t *testing.T) {
	type refund struct{ cents int }
	type base struct{ ID int }
	type complete struct {
		base
		sync.Mutex
		At     time.Time
		Next   *complete
		Host   netip.Addr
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
	cycle["a"] = cycle
	long := make([]any, 5000)
	long[len(long)-1] = refund{}
	for want, values := range map[string][]any{
		"": {
			nil, 1, struct{}{}, map[int64]any{}, &complete{cache: 1}, tagged{}, money{}, appended{}, stamped[int]{},
			encodedByValue{}, &encodedByPointer{}, struct{ time.Time }{},
			&struct{ N big.Int }{}, []big.Int{}, map[int]*big.Int{}, map[int]time.Time{},
		},
		"big.Int that is passed by value": {
			big.Int{}, &map[int]big.Int{}, []any{big.Int{}}, map[int]struct{ N [1]big.Int }{},
		},
		`"ID" of values.ambiguous`: {ambiguous{}},
		"values.booking.Room":      {booking{}, []*booking{}},
		"values.line.Item":         {line{}},
		"if the type is not yours": {&url.URL{}},
		"cycle":                    {cycle},
		"invalid UTF-8":            {"caf\xe9", map[string]int{"\xe9": 1}},
		"values.refund.cents": {
			refund{1}, long, map[int][]*refund{}, struct{ refund }{}, struct{ All [1]refund }{},
			map[string]any{"a": []any{1, &refund{}}}, struct{ Data any }{refund{}},
		},
	} {
		for _, value := range values {
			_, err := Encode(value)
			if !strings.Contains(fmt.Sprint(err), want) || (want == "" && err != nil) {
				t.Errorf("%T has the error %v, want %q", value, err, want)
			}
		}
	}
}
