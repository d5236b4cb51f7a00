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
		ack + "\r\n\r\n" + nack + "\r\n":               {1, 3},
		`{"ID":"x1"} {"Id":"x1","Error":"no"}`:         {1, 1},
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
		`{"id":"y"}`:                  "no such id",
		`id=x1`:                       "line 1 is not a valid ack",
		`["x1"]`:                      "JSON string",
		`{"id":1}`:                    `string within \"/id\"`,
		`{"id":"x1","delay_ms":"5"}`:  `within \"/delay_ms\"`,
		`{"id":"x1","sequence":-1}`:   `within \"/sequence\"`,
		`{"id":"x1","deadline_ms":5}`: "jq '{id}'",
		`{"id":"x1","Delay_MS":"5"}`:  `within \"/Delay_MS\"`,
		`{"id":"x2","id":"x1"}`:       "duplicate",
	} {
		do(t, s, "POST", acksPath, body).wants(t, 400, want)
	}
	// A worker that has received no events sends no acks, which is not a failure.
	for _, body := range []string{"", "\n", "[]", `{"id":"y"}{"id":"x1"}`} {
		do(t, s, "POST", acksPath, body).wants(t, 200, "")
	}
}

func TestAcksWithSyntaxErrorChangeNothing(t *testing.T) {
	const ack = `{"id":"x1"}`
	for body, line := range map[string]int{
		"]":                            1,
		"[":                            1,
		"[" + ack + ",":                1,
		"[" + ack:                      1,
		"\ufeff" + ack:                 1,
		"{\n\"id\":\"x1\",\n\"error\"": 1,
		ack + "\n" + ack + " x":        2,
		ack + "\n\xff\n" + ack:         2,
		ack + "\n\n" + `{"id":` + "\n" + ack + "\n" + ack: 3,
		"[" + ack + ",\n{]\n" + ack:                       2,
	} {
		s, f := eventsServer(Options{})
		do(t, s, "POST", acksPath, body).wants(t, 400, fmt.Sprintf("line %d is not a valid ack", line))
		if f.settled != nil {
			t.Errorf("%q settles %v", body, f.settled)
		}
	}
}

func TestAcksAcceptTruncatedErrorText(t *testing.T) {
	s, f := eventsServer(Options{})
	do(t, s, "POST", acksPath, `{"id":"x1","error":"a`+"\xc3"+`"}`).wants(t, 200, "done")
	if got := f.settled.GetUpdates()[0].GetError(); got != "a\ufffd" {
		t.Errorf("the error is %q", got)
	}
}

func TestAcksCountItemsAgainstMemoryBudget(t *testing.T) {
	s, _ := eventsServer(Options{MemoryLimiter: &admission.MemoryLimiter{Bytes: admission.NewPool(1 << 20)}})
	if a := do(t, s, "POST", acksPath, strings.Repeat("1\n", 10_000)); a.StatusCode != 413 {
		t.Errorf("status %d with a response of %d bytes", a.StatusCode, len(a.body))
	}
}

func TestAcksRejectQueryParameters(t *testing.T) {
	s, _ := eventsServer(Options{})
	do(t, s, "POST", acksPath+"?x=1", "").wants(t, 400, "this request takes no parameters")
}
