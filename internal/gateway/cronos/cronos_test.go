package cronos

import (
	"maps"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func TestEventOfSendsHeadersAsMeta(t *testing.T) {
	long := strings.Repeat("x", 300)
	encoded, err := proto.Marshal(eventOf("t", 0, &timeline.Event{Headers: []timeline.Header{
		{Name: "twice", Value: []byte("first")}, {Name: "twice", Value: []byte("last")}, {Name: "empty"},
		{Name: long, Value: []byte(long)}, {Name: "binary\xff", Value: []byte("\xfe")},
		{Name: timeline.HeaderSeed, Value: []byte("hidden")}, {Name: idHeader, Value: []byte("id")},
	}}))
	if err != nil {
		t.Fatal(err)
	}
	var got cronosdb.Event
	if err := proto.Unmarshal(encoded, &got); err != nil {
		t.Fatal(err)
	}
	want := map[string]string{"twice": "last", "empty": "", long: long, "binary\uFFFD": "\uFFFD"}
	if !maps.Equal(got.Meta, want) || got.MessageId != "id" || len(got.ProtoReflect().GetUnknown()) > 0 {
		t.Errorf("the client receives %v", &got)
	}
}
