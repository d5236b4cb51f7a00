//go:build e2e

package badinput

import (
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// Commands fail with a clear error if they are invalid or refer to groups, dead letters or events
// that no longer exist.
func TestInvalidGroupCommandsAreRejected(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	t.Parallel()
	n, s := single(t)
	s.ok(t, "topic", "create", "t", "--partitions", "2")
	s.ok(t, "topic", "create", "gone")
	s.ok(t, "group", "create", "gone", "--group", "g")
	s.ok(t, "topic", "delete", "gone", "--yes")
	s.ok(t, "group", "create", "t", "--group", "g", "--max-attempts", "7")
	s.ok(t, "event", "publish", "t", "x", "--id", "due")
	const year = "2100-01-01T00:00:00Z"
	for _, test := range []struct{ name, reason, says, args string }{
		{"describe no group", "not_found", "group list", "group|describe|t|--group|none"},
		{"alter no group", "not_found", `"none"`, "group|alter|t|--group|none|--window|5"},
		{"reset no group", "not_found", `"none"`, "group|reset|t|--group|none|--to|latest"},
		{"delete no group", "not_found", `"none"`, "group|delete|t|--group|none"},
		{"group exists", "already_exists", "group alter", "group|create|t|--group|g"},
		{"group of no topic", "not_found", "topic create", "group|create|nope|--group|g"},
		{"start in the future", "invalid_argument", "in the future", "group|create|t|--group|h|--start|" + year},
		{"start at a position of no partition", "invalid_argument", "has 2", "group|create|t|--group|h|--start|5-1"},
		{"subscribe from a position of no partition", "invalid_argument", "has 2",
			"event|subscribe|t|--group|h|--start|5-1"},
		{"reset into the future", "invalid_argument", "in the future", "group|reset|t|--group|g|--to|" + year},
		{"dry reset into the future", "invalid_argument", "in the future",
			"group|reset|t|--group|g|--dry-run|--to|" + year},
		{"reset to a position of no partition", "invalid_argument", "partition", "group|reset|t|--group|g|--to|5-1"},
		{"no window", "invalid_argument", "window", "group|alter|t|--group|g|--window|0"},
		{"large window", "invalid_argument", "1000000", "group|alter|t|--group|g|--window|1000001"},
		{"large retry list", "invalid_argument", "1000000", "group|alter|t|--group|g|--retry-limit|1000001"},
		{"negative rate", "usage", "30/m", "group|alter|t|--group|g|--rate-events|-1"},
		{"malformed rate", "usage", "30/m", "group|alter|t|--group|g|--rate-events|5/week"},
		{"tiny rate", "invalid_argument", "such as 100", "group|alter|t|--group|g|--rate-events|0.5/d"},
		{"negative count", "usage", "such as 20", "group|alter|t|--group|g|--max-in-flight|-1"},
		{"malformed count", "usage", "such as 20", "group|alter|t|--group|g|--key-in-flight|1.5"},
		{"ordered with two per key", "invalid_argument", "ordered",
			"group|alter|t|--group|g|--ordered|--key-in-flight|2"},
		{"another policy", "invalid_argument", "group alter",
			"event|subscribe|t|--group|g|--max-attempts|3|--timeout|5s"},
		{"redrive for no group", "not_found", `"none"`, "dlq|redrive|t|--group|none"},
		{"redrive of a deleted topic", "not_found", `"gone"`, "dlq|redrive|gone|--group|g"},
		{"no dead letter", "not_found", "no dead letter 3", "dlq|show|t|--group|g|--partition|0|--number|3"},
		{"letters of no partition", "invalid_argument", "0 to 1", "dlq|list|t|--group|g|--partition|2"},
		{"no event", "not_found", "no such event", "event|get|t|--id|none"},
		{"replay for no group", "not_found", `"none"`, "event|replay|t|--group|none"},
		{"replay of no topic", "not_found", "topic create", "event|replay|nope"},
		{"replay of no partition", "invalid_argument", "0 to 1", "event|replay|t|--partition|2"},
		{"token of another topic", "invalid_argument", "without a token", "event|replay|t|--token|6301000000"},
		{"token of nothing", "invalid_argument", "start from the beginning", "event|replay|t|--token|ffff"},
	} {
		t.Run(test.name, func(t *testing.T) {
			code := exitError
			if test.reason == "usage" {
				code = exitUsage
			}
			s.refused(t, code, test.reason, test.says, "", strings.Split(test.args, "|")...)
		})
	}
	// These have an answer, and are no errors.
	for args, want := range map[string]string{
		"event|cancel|t|--id|none":                         `{"answer":"not_found"}`,
		"event|reschedule|t|--id|none|--in|1h":             `{"answer":"not_found"}`,
		"event|reschedule|t|--id|due|--in|1h":              `{"answer":"already_due"}`,
		"event|replay|t|--from|" + year:                    "",
		"dlq|redrive|t|--group|g|--partition|0|--number|3": `{"topic":"t","group":"g","redriven":0,"dry_run":false,"left":[]}`,
	} {
		if out := strings.TrimSpace(s.ok(t, strings.Split(args, "|")...)); out != want {
			t.Errorf("%s: %s, want %s", args, out, want)
		}
	}
	unharmed(t, n, s)
}

// A group member settles deliveries that it does not hold, and its topic is deleted while it is
// subscribed.
func TestMisbehavingGroupMembers(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	t.Parallel()
	n, s := single(t)
	s.ok(t, "topic", "create", "t", "--partitions", "1")
	s.ok(t, "event", "publish", "t", "x")
	conn, err := grpc.NewClient(n.Address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	stream, err := almanacv1.NewEventsClient(conn).Subscribe(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	next := func() *almanacv1.SubscribeResponse {
		t.Helper()
		r, err := stream.Recv()
		if err != nil {
			t.Fatal(err)
		}
		return r
	}
	send := func(r *almanacv1.SubscribeRequest) {
		t.Helper()
		if err := stream.Send(r); err != nil {
			t.Fatal(err)
		}
	}
	send(&almanacv1.SubscribeRequest{
		Request: &almanacv1.SubscribeRequest_Open{Open: &almanacv1.SubscribeOpen{Topic: "t", Group: "g"}},
	})
	next() // opened; without credits nothing else comes until there are some
	send(&almanacv1.SubscribeRequest{
		Request: &almanacv1.SubscribeRequest_Credit{Credit: &almanacv1.SubscribeCredit{Credits: 5}},
	})
	d := next().GetDeliveries().GetEvents()[0]
	here, none := []*almanacv1.Position{d.GetPosition()}, []*almanacv1.Position{{DueMs: 1, Sequence: 99}}
	ack := func(a *almanacv1.Ack) []almanacv1.AckOutcome {
		t.Helper()
		send(&almanacv1.SubscribeRequest{
			Request: &almanacv1.SubscribeRequest_Acks{Acks: &almanacv1.SubscribeAcks{Acks: []*almanacv1.Ack{a}}},
		})
		return next().GetAckResults().GetResults()[0].GetOutcomes()
	}
	nack := func(a *almanacv1.Nack) *almanacv1.AckResult {
		t.Helper()
		send(&almanacv1.SubscribeRequest{
			Request: &almanacv1.SubscribeRequest_Nacks{Nacks: &almanacv1.SubscribeNacks{Nacks: []*almanacv1.Nack{a}}},
		})
		return next().GetAckResults().GetResults()[0]
	}
	for _, test := range []struct {
		name string
		nack *almanacv1.Nack
		says string
	}{
		{"no attempts", &almanacv1.Nack{Positions: here}, "0 attempt numbers"},
		{"attempt 0", &almanacv1.Nack{Positions: here, Attempts: []uint32{0}}, "none may be 0"},
		{"negative delay", &almanacv1.Nack{Positions: here, Attempts: []uint32{1}, DelayMs: -1}, "delay"},
		{"long delay", &almanacv1.Nack{Positions: here, Attempts: []uint32{1}, DelayMs: 1 << 50}, "delay"},
		{"no partition", &almanacv1.Nack{Partition: 1, Positions: here, Attempts: []uint32{1}}, "no partition 1"},
	} {
		if r := nack(test.nack); !strings.Contains(r.GetError().GetMessage(), test.says) {
			t.Errorf("a nack with %s is answered %v", test.name, r)
		}
	}
	wantOutcome := func(what string, got []almanacv1.AckOutcome, want almanacv1.AckOutcome) {
		t.Helper()
		if !slices.Equal(got, []almanacv1.AckOutcome{want}) {
			t.Errorf("%s is answered %v, want %v", what, got, want)
		}
	}
	wantOutcome("an ack of nothing", ack(&almanacv1.Ack{Positions: []*almanacv1.Position{{DueMs: 1 << 50}}}),
		almanacv1.AckOutcome_ACK_OUTCOME_NOT_FOUND)
	wantOutcome("an ack up to nothing", ack(&almanacv1.Ack{UpTo: none[0]}), almanacv1.AckOutcome_ACK_OUTCOME_NOT_FOUND)
	wantOutcome("a nack of what is not there", nack(&almanacv1.Nack{Positions: none, Attempts: []uint32{1}}).
		GetOutcomes(), almanacv1.AckOutcome_ACK_OUTCOME_NOT_FOUND)
	wantOutcome("an ack of another generation", ack(&almanacv1.Ack{Positions: here, Generation: 7}),
		almanacv1.AckOutcome_ACK_OUTCOME_EXPIRED)
	// does nothing
	send(&almanacv1.SubscribeRequest{
		Request: &almanacv1.SubscribeRequest_Extend{Extend: &almanacv1.SubscribeExtend{Positions: none, ByMs: 5}},
	})
	wantOutcome("an ack", ack(&almanacv1.Ack{Positions: here}), almanacv1.AckOutcome_ACK_OUTCOME_DONE)
	wantOutcome("a second ack", ack(&almanacv1.Ack{Positions: here}), almanacv1.AckOutcome_ACK_OUTCOME_ALREADY)
	wantOutcome("a nack after it", nack(&almanacv1.Nack{Positions: here, Attempts: []uint32{1}}).GetOutcomes(),
		almanacv1.AckOutcome_ACK_OUTCOME_ALREADY)

	s.ok(t, "topic", "delete", "t", "--yes")
	for err == nil {
		_, err = stream.Recv()
	}
	if !strings.Contains(err.Error(), "does not exist") {
		t.Errorf("after its topic was deleted, the member hears %v", err)
	}
	unharmed(t, n, s)
}
