package httpapi

import (
	"fmt"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/network/admission"
)

const acksPath = "/v1/topics/t/groups/g/acks"

func eventsServer(o Options) (*Server, *falls) {
	s, f := newServer(&store{}, o), &falls{}
	almanacv1.RegisterEventsServer(s, f)
	return s, f
}

func TestAcksAcceptAnyJSONLayout(t *testing.T) {
	const ack, nack = `{"id":"x1"}`, `{"id":"x1","error":"no"}`
	const prettyAck, prettyNack = "{\n  \"id\": \"x1\"\n}", "{\n  \"id\": \"x1\",\n  \"error\": \"no\"\n}"
	want := &almanacv1.UpdateDeliveriesRequest{Topic: "t", Group: "g", Updates: []*almanacv1.DeliveryUpdate{
		{Id: "x1", Action: acks}, {Id: "x1", Action: nacks, Error: "no"},
	}}
	for body, lines := range map[string][2]int{
		ack + nack:                                     {1, 1},
		prettyAck + "\n" + prettyNack + "\n":           {1, 4},
		"[" + ack + "," + nack + "]":                   {1, 1},
		"[" + ack + "]\n[]\n[" + nack + "]":            {1, 3},
		"[\n" + prettyAck + ",\n" + prettyNack + "\n]": {2, 5},
		"\ufeff" + ack + "\r\n\r\n" + nack + "\r\n":    {1, 3},
		"\ufeff" + prettyAck + nack:                    {1, 3},
		"\ufeff" + ack + "\n\ufeff" + nack:             {1, 2},
	} {
		s, f := eventsServer(Options{})
		const result = `{"line":%d,"id":"x1","outcome":"done"}` + "\n"
		do(t, s, "POST", acksPath, body).wants(t, 200, fmt.Sprintf(result+result, lines[0], lines[1]))
		if !proto.Equal(f.settled, want) {
			t.Errorf("%q settles %v", body, f.settled)
		}
	}
}

func TestAcksFailIfEveryItemFails(t *testing.T) {
	s, _ := eventsServer(Options{})
	for body, want := range map[string]string{
		`{"id":"y"}`:                   "no such id",
		`id=x1`:                        "line 1 is not a valid ack",
		`["x1"]`:                       "must be a JSON object",
		`{"id":1}`:                     "id must be a string",
		`{"id":"x1","delay_ms":"5"}`:   "delay_ms must be an integer",
		`{"id":"x1","sequence":-1}`:    "sequence must be an integer of at least 0",
		`{"id":"x1","deadline_ms":5}`:  "jq '{id}'",
		`{"id":"x1","Delay_MS":"5"}`:   "delay_ms must be an integer",
		`]`:                            "line 1 is not a valid ack: invalid character ']'",
		`[`:                            "incomplete",
		`[{"id":"x1"},`:                "incomplete",
		`[{"id":"x1"}`:                 "incomplete",
		"{\n\"id\":\"x1\",\n\"error\"": "incomplete",
	} {
		do(t, s, "POST", acksPath, body).wants(t, 400, want)
	}
	// A worker that has received no events sends no acks, which is not a failure.
	for _, body := range []string{"", "\n", "[]", `{"id":"y"}{"id":"x1"}`} {
		do(t, s, "POST", acksPath, body).wants(t, 200, "")
	}
}

func TestAcksCountItemsAgainstMemoryBudget(t *testing.T) {
	s, _ := eventsServer(Options{MemoryLimiter: &admission.MemoryLimiter{Bytes: admission.NewPool(1 << 20)}})
	if a := do(t, s, "POST", acksPath, strings.Repeat("x\n", 10_000)); a.StatusCode != 413 {
		t.Errorf("status %d with a response of %d bytes", a.StatusCode, len(a.body))
	}
}

func TestAcksRejectQueryParameters(t *testing.T) {
	s, _ := eventsServer(Options{})
	do(t, s, "POST", acksPath+"?x=1", "").wants(t, 400, "this request takes no parameters")
}
