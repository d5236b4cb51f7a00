package node

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// summarizeResults returns the index, the number of events and the error's reason of each result.
func summarizeResults(r *almanacv1.ReceiveAnyResponse) string {
	var list []string
	for _, result := range r.GetResults() {
		list = append(list, fmt.Sprintf("%d:%d%s", result.Index, len(result.Events), result.Error.GetDetail().GetReason()))
	}
	return strings.Join(list, " ")
}

func TestReceiveAnyReportsEachGroupsError(t *testing.T) {
	t.Parallel()
	c := startHTTP(t)
	c.ok("Events/Publish", `{"topic":"t","events":[{}]}`, nil)
	const missing = `{"topic":"none","group":"g"},{"topic":"t","group":"none","mustExist":true}`
	var got almanacv1.ReceiveAnyResponse
	c.ok("Events/ReceiveAny", `{"sources":[`+missing+`,{"topic":"t","group":"g"}]}`, &got)
	if summary := summarizeResults(&got); summary != "0:0not_found 1:0not_found 2:1" {
		t.Fatalf("the results are %s", summary)
	}
	var acked almanacv1.UpdateDeliveriesResponse
	c.ok("Events/UpdateDeliveries",
		fmt.Sprintf(`{"topic":"t","group":"g","updates":[{"id":%q,"action":"DELIVERY_ACTION_ACK"}]}`, got.Results[2].Events[0].Id), &acked)
	if acked.Results[0].Outcome != almanacv1.AckOutcome_ACK_OUTCOME_DONE {
		t.Errorf("the ack has the result %v", acked.Results[0])
	}
	poll.True(t, "the response's memory is free", func() bool {
		return c.node.memory.subscriptions.Used() == 0
	})

	c.ok("Groups/Delete", `{"topic":"t","group":"g"}`, nil)
	c.ok("Events/ReceiveAny", `{"sources":[`+missing+`,{"topic":"t","group":"g","mustExist":true}],"waitMs":60000}`, &got)
	if summary := summarizeResults(&got); summary != "0:0not_found 1:0not_found 2:0not_found" {
		t.Errorf("after the deletion, the results are %s", summary)
	}
	for _, sources := range []string{"", missing + "," + missing, "{}" + strings.Repeat(",{}", 10_000)} {
		c.fails("invalid_argument", "Events/ReceiveAny", `{"sources":[`+sources+`]}`)
	}
}

func TestReceiveAnyAuthorizesEachGroup(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{"producer": {"publish:mail"}, "worker": {"subscribe:mail"}})
	api := almanacv1.NewEventsClient(s.conn)
	_, err := api.Publish(s.as("producer"), &almanacv1.PublishRequest{Topic: "mail", Events: []*almanacv1.NewEvent{{}}})
	wantCode(t, "the publish", err, codes.OK)
	request := &almanacv1.ReceiveAnyRequest{
		Sources: []*almanacv1.ReceiveSource{{Topic: "other", Group: "g"}, {Topic: "mail", Group: "g"}},
	}
	_, err = api.ReceiveAny(t.Context(), request)
	wantCode(t, "a poll without credentials", err, codes.Unauthenticated)
	for _, c := range []struct{ user, want string }{
		{"producer", "0:0permission_denied 1:0permission_denied"},
		{"worker", "0:0permission_denied 1:1"},
	} {
		got, err := api.ReceiveAny(s.as(c.user), request)
		if summary := summarizeResults(got); summary != c.want {
			t.Errorf("the results of the %s are %s: %v", c.user, summary, err)
		}
	}
}

func TestStatusShowsRejectedPolls(t *testing.T) {
	needManyFiles(t)
	c := startHTTP(t)
	var sources []string
	for i := range 20 {
		sources = append(sources, fmt.Sprintf(`{"topic":"t","group":"g%d"}`, i))
	}
	slots := c.node.ports.HTTP.Limit() / 2
	if slots < 1000 {
		t.Fatalf("the node has slots for %d workers", slots)
	}
	for range slots + 1 {
		dialHTTP(t, c.node).send("Events/ReceiveAny", `{"sources":[`+strings.Join(sources, ",")+`],"waitMs":60000}`)
	}
	poll.True(t, "the status has the problem", func() bool {
		var status almanacv1.StatusResponse
		c.ok("Cluster/Status", "{}", &status)
		return slices.ContainsFunc(status.Problems, func(p string) bool { return strings.Contains(p, "rejected polls") })
	})
	_, metrics, err := ask(t.Context(), c.node, "GET", "/metrics")
	if !strings.Contains(metrics, "almanac_requests_refused_total{by=\"polls\"} 1\n") {
		t.Errorf("the metrics do not count exactly one rejected poll: %v", err)
	}
}
