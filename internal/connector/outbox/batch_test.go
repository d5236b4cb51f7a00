package outbox

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
)

func TestBatchKeepsTheOrderOfIDsAndKeys(t *testing.T) {
	// A row is OPERATION/ID/KEY/DUE, where the key * searches.
	// The expectations are the indexes of the rows and of the calls.
	for input, want := range map[string]string{
		"publish/// publish/// publish//k/ publish//k/":             "0123 0123",
		"publish/a// cancel/a// publish/b// publish///":             "023 023",
		"publish/a/k/ cancel/a/k/ publish/b/k/ cancel/b//":          "0 0",
		"replace/a//later publish/b// replace/a//later replace/a//": "0123 13",
		"replace/a// replace/a//":                                   "01 1",
		"replace/a/k/later replace/a/l/later":                       "01 01",
		"publish/a/k/ publish/a/l/ cancel/a//":                      "012 012",
		"publish/a/k/ cancel/a/*/ publish/a/l/":                     "0 0",
		"cancel/a/*/ publish/a/k/ cancel/b/*/":                      "02 02",
		"replace/a//later cancel/a// replace/a//later":              "0 0",
	} {
		var rows []*row
		for i, text := range strings.Fields(input) {
			parts := strings.Split(text, "/")
			r := &row{seq: int64(i), operation: operation(parts[0]), calledAt: time.Unix(1, 0), result: applied}
			r.event = client.NewEvent{MessageID: parts[1], OrderingKey: []byte(parts[2])}
			if parts[2] == "*" {
				r.event = client.NewEvent{MessageID: parts[1], Headers: []client.Header{{Name: "search", Value: []byte("true")}}}
			}
			if parts[3] == "later" {
				r.event.Due = time.Unix(2, 0)
			}
			rows = append(rows, r)
		}
		b := newBatch(rows)
		if got := indexes(b.rows) + " " + indexes(b.calls); got != want {
			t.Errorf("%s: got %s, want %s", input, got, want)
		}
	}
}

func indexes(rows []*row) (text string) {
	for _, r := range rows {
		text += fmt.Sprint(r.seq)
	}
	return text
}

func FuzzDecodeRecord(f *testing.F) {
	f.Add([]byte(`{"position":{"batch":1,"token":"a"},"rows":{"row_ids":["b"]}}`))
	f.Fuzz(func(_ *testing.T, value []byte) {
		_, _ = decodeRecord[head](&client.KeyValue{Value: value})
		_, _ = decodeRecord[receipt](&client.KeyValue{Value: value})
	})
}
