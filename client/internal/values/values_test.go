package values

import (
	"bytes"
	"database/sql"
	"encoding/json"
	"fmt"
	"math"
	"math/big"
	"net/netip"
	"reflect"
	"strings"
	"testing"
	"time"
)

type refund struct{ UserID, AmountCents int }

// decodes checks the printed value of some JSON.
func decodes[T any](t *testing.T, data, want string) {
	t.Helper()
	input := []byte(data)
	got, err := Strict.Decode[T](input)
	if err != nil || fmt.Sprint(got) != want || string(input) != data {
		t.Errorf("%s as %T is %v, %v; want %s", data, got, got, err, want)
	}
}

func refuses[T any](t *testing.T, data, want string) {
	t.Helper()
	got, err := Strict.Decode[T]([]byte(data))
	if err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("%s as %T is %v, %v; want an error with %q", data, got, got, err, want)
	}
}

func TestDecodeMatchesNamesInAnyConvention(t *testing.T) {
	decodes[refund](t, `{"user_id": 17, "amount_cents": 4200}`, "{17 4200}")
	decodes[refund](t, `{"userId": 17, "amount\u005fcents": "4200", "added": null}`, "{17 4200}")
	decodes[[]map[string]refund](t, `[{"a_b": {"user-id": 1}}]`, "[map[a_b:{1 0}]]")
	decodes[struct{ LastRefund refund }](t, `{"last_refund": {"user_id": 1}}`, "{{1 0}}")
	decodes[struct{ refund }](t, `{"user_id": 1}`, "{{1 0}}")
	decodes[struct {
		User int `json:"user_id"`
	}](t, `{"UserID": 1}`, "{1}")

	decodes[struct{ ID int }](t, `{"id": 1, "_id": "other"}`, "{1}")
	decodes[struct{ ID int }](t, `{"_id": null, "id": 1}`, "{1}")
	refuses[refund](t, `{"user_id": 1, "user-id": 2}`, `both "user_id" and "user-id"`)
}

func TestDecodeRefusesAnObjectOfWhichNoMemberFits(t *testing.T) {
	refuses[refund](t, `{"user": 17}`, "such as \"user\", fits values.refund; name its fields alike, "+
		"or tag them as in `json:\"user\"`")
	refuses[map[string][]*refund](t, `{"a": [{}, {"user": 17}]}`, "at /a/1, no member")
	decodes[refund](t, `{}`, "{0 0}")
	decodes[struct{}](t, `{"added": 1}`, "{}")
	decodes[struct {
		ID    int
		Other map[string]int `json:",embed"`
	}](t, `{"a": 1}`, "{0 map[a:1]}")
}

func TestDecodeRefusesAMemberForAnUnexportedField(t *testing.T) {
	type partial struct {
		ID          int
		amountCents int
		cache       int `json:"-"`
	}
	refuses[partial](t, `{"id": 1, "amount_cents": 2}`, "unexported field values.partial.amountCents")
	got, err := Strict.Decode[partial]([]byte(`{"id": 1, "cache": 2}`))
	if want := (partial{ID: 1, amountCents: 0, cache: 0}); got != want || err != nil {
		t.Errorf("got %v, %v", got, err)
	}
}

func TestDecodeKeepsNumbersExact(t *testing.T) {
	type quoted struct {
		N int64 `json:",string"`
	}
	for _, data := range []string{`9007199254740993`, `"9007199254740993"`} {
		decodes[int64](t, data, "9007199254740993")
		decodes[quoted](t, `{"n": `+data+`}`, "{9007199254740993}")
	}
	refuses[int](t, `"007"`, "cannot unmarshal")
	refuses[float64](t, `9007199254740993`, "would round")
	refuses[float32](t, `16777217`, "would round")
	refuses[any](t, `{"a": [-9007199254740993]}`, "at /a/0, the type interface {} would round")
	decodes[[]float64](t, `[9007199254740992, 1234567890123456800, 1152921504606846976, 0.12345678901234567890]`,
		"[9.007199254740992e+15 1.2345678901234568e+18 1.152921504606847e+18 0.12345678901234568]")
	decodes[json.Number](t, `9007199254740993`, "9007199254740993")
	decodes[*big.Int](t, `9007199254740993`, "9007199254740993")
	refuses[[1]int](t, `[1, 2]`, "cannot unmarshal")
}

func TestDecodeRefusesNullForANumber(t *testing.T) {
	refuses[float64](t, `null`, "use *float64")
	refuses[[]time.Duration](t, `[null]`, "at /0, null is not a value of type time.Duration")
	refuses[refund](t, `{"user_id": null}`, `in the member "user_id": null`)
	decodes[[]*int](t, `[null]`, "[<nil>]")
	decodes[any](t, `[null]`, "[<nil>]")
}

// optional writes null itself, so it must also read it.
type optional struct{ Value int }

func (optional) MarshalJSON() ([]byte, error) { return []byte("null"), nil }

func TestDecodeRefusesNestedNullForAStruct(t *testing.T) {
	type invoice struct {
		LastRefund refund
		Due        time.Time
	}
	refuses[invoice](t, `{"LastRefund": null}`, "at /LastRefund, null is not a value of type values.refund")
	refuses[invoice](t, `{"last_refund": null}`, "use *values.refund")
	refuses[invoice](t, `{"due": null}`, "use *time.Time")
	refuses[[]netip.Addr](t, `[null]`, "use *netip.Addr")
	if _, err := Lenient.Decode[invoice]([]byte(`{"LastRefund": null, "due": null}`)); err != nil {
		t.Error(err)
	}

	decodes[refund](t, `null`, "{0 0}")
	decodes[[]*refund](t, `[null]`, "[<nil>]")
	decodes[[]*time.Time](t, `[null]`, "[<nil>]")
	decodes[[]struct{}](t, `[null]`, "[{}]")
	decodes[[]optional](t, `[null]`, "[{0}]")
	decodes[[]sql.Null[int]](t, `[null]`, "[{0 false}]")
	decodes[[]sql.NullString](t, `[null]`, "[{ false}]")
	decodes[[]json.RawMessage](t, `[null]`, fmt.Sprint([]json.RawMessage{[]byte("null")}))
}

func TestDecodeConvertsDurations(t *testing.T) {
	for data, want := range map[string]string{
		`30000000000`: "30s", `"PT30S"`: "30s", `"-P1DT23H"`: "-47h0m0s", `"P1WT90M0.000001S"`: "169h30m0.000001s",
	} {
		decodes[time.Duration](t, data, want)
	}
	for _, data := range []string{`"P1M"`, `"P1Y35D"`, `"P"`, `"P1DT"`, `"30s"`} {
		refuses[time.Duration](t, data, "without years and months")
	}
	refuses[time.Duration](t, `"P999999W"`, "292 years")
	refuses[time.Duration](t, `"30"`, "cannot unmarshal")
}

func TestHasBytesFindsOnlyBase64(t *testing.T) {
	type tree struct {
		Children []tree
		Data     map[string]*[]byte
	}
	got := fmt.Sprint(HasBytes[[]byte](), HasBytes[tree](), HasBytes[json.RawMessage](), HasBytes[[4]byte]())
	if got != "true true false false" {
		t.Error(got)
	}
}

func FuzzDuration(f *testing.F) {
	for _, d := range []int64{0, 1, -1, 59999999999, int64(90 * time.Minute), math.MaxInt64, math.MinInt64} {
		f.Add(d)
	}
	f.Fuzz(func(t *testing.T, n int64) {
		text := FormatDuration(time.Duration(n))
		if got, err := ParseDuration(text); int64(got) != n || err != nil {
			t.Errorf("%d was written as %s, and read as %d, %v", n, text, got, err)
		}
	})
}

type order struct {
	ID      int64 `json:",string"`
	Note    string
	Price   float64
	Wait    time.Duration
	Data    []byte
	Refunds []*refund
	Extra   map[string]any
}

// FuzzDecode checks that Encode writes what package json does, and that Strict reads it back.
func FuzzDecode(f *testing.F) {
	f.Add([]byte(`{"id":"1","note":"<\u2028>","price":1e20,"wait":"PT1S","data":"bm90ZQ==",` +
		`"refunds":[null,{"user_id":"1"}],"extra":{"b":[1,{}],"a":null}}`))
	for _, broken := range []string{``, `{`, `{"refunds":[{"user_id":}]}`, `{"extra":[1,}`, `{1:2}`, `{} {}`} {
		f.Add([]byte(broken))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		for _, d := range []Decoding{Strict, Lenient} {
			if _, err := d.Decode[order](data); err == nil && !json.Valid(data) {
				t.Fatalf("%q was accepted", data)
			}
		}
		want, err := Strict.Decode[order](data)
		if err != nil {
			return
		}
		var plain bytes.Buffer
		encoder := json.NewEncoder(&plain)
		encoder.SetEscapeHTML(false)
		_ = encoder.Encode(want)
		encoded, err := Encode(&want)
		if err != nil || string(encoded)+"\n" != plain.String() {
			t.Fatalf("encoded %s, %v; want %s", encoded, err, &plain)
		}
		if got, err := Strict.Decode[order](encoded); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%v became %v, %v", want, got, err)
		}
	})
}

func BenchmarkValues(b *testing.B) {
	for _, size := range []int{1, 1000} {
		orders := make([]order, size)
		for i := range orders {
			orders[i] = order{ID: 17, Note: "a note", Price: 1.5, Refunds: []*refund{{1, 2}}, Extra: map[string]any{"a": 1}}
		}
		data, _ := Encode(&orders)
		for name, run := range map[string]func(){
			"encode/plain":   func() { _, _ = json.Marshal(&orders) },
			"encode/checked": func() { _, _ = Encode(&orders) },
			"decode/lenient": func() { _, _ = Lenient.Decode[[]order](data) },
			"decode/strict":  func() { _, _ = Strict.Decode[[]order](data) },
		} {
			b.Run(fmt.Sprint(name, "/", size), func(b *testing.B) {
				for b.Loop() {
					run()
				}
			})
		}
	}
}
