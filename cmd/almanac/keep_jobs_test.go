package main

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/test/tier"
)

const tailRemedy = "`almanac event tail mail`"

func TestEventSubscribeReturnsJobsWithoutAnAttempt(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "mail", "--partitions", "1")
	s.ok("group", "create", "mail", "--group", "workers", "--max-attempts", "1", "--max-deliveries", "1", "--ordered")
	s.ok("event", "publish", "mail", "job", "--header", "task=send", "--key", "k", "--count", "2")
	s.ok("event", "publish", "mail", "other", "--header", "task=send", "--count", "3")
	for _, flags := range []string{"", "--count 1", "--timeout 1m"} {
		s.wantFailure("event subscribe mail --group workers "+flags, cli.ExitError, tailRemedy)
	}
	var ordered []string
	for received := 0; received < 5; {
		deliveries := s.receive("mail")
		if len(deliveries) == 0 {
			t.Fatalf("only %d jobs are left", received)
		}
		for _, d := range deliveries {
			if d.Failures > 0 || d.Unanswered > 0 {
				t.Errorf("the refusal has counted against %v", d)
			}
			if len(d.OrderingKey) > 0 {
				ordered = append(ordered, string(d.Payload))
			}
			s.settle("mail", d.Id, almanacv1.DeliveryAction_DELIVERY_ACTION_ACK, 0)
			received++
		}
	}
	s.want(fmt.Sprint(ordered), "[job-1 job-2]")
}

func TestEventSubscribeCreatesNoGroupThatItsRefusalWouldLeave(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "mail")
	s.ok("event", "publish", "mail", "job", "--header", "task=send")
	s.wantFailure("event subscribe mail --group debug", cli.ExitError, tailRemedy)
	if groups := s.ok("group", "list", "mail"); strings.Contains(groups, "debug") {
		t.Errorf("the groups are %s", groups)
	}
	s.wantOutput("event tail mail --from 2020-01-01T00:00:00Z --count 1", "job")
	s.wantOutput("event subscribe mail --group workers --count 1 --nack --give-up", "job")
}

func TestEventSubscribeDeletesItsNewGroupWhenAJobArrives(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "mail", "--partitions", "1")
	s.ok("event", "publish", "mail", "other")
	s.ok("event", "publish", "mail", "job", "--header", "task=send", "--in", "100ms")
	s.wantFailure("event subscribe mail --group debug", cli.ExitError, tailRemedy)
	if groups := s.ok("group", "list", "mail"); strings.Contains(groups, "debug") {
		t.Errorf("the groups are %s", groups)
	}
}

func TestGroupResetKeepsWaitingJobs(t *testing.T) {
	t.Parallel()
	for name, reset := range map[string]func(*shell){
		"command": func(s *shell) {
			s.wantOutput("group reset mail --group workers --to latest", "1 are skipped\n$")
		},
		"RPC": func(s *shell) {
			latest := &almanacv1.GroupStart{Rule: almanacv1.StartRule_START_RULE_LATEST}
			_, err := almanacv1.NewGroupsClient(s.node().Client().Conn()).Reset(s.t.Context(),
				&almanacv1.GroupsResetRequest{Topic: "mail", Group: client.QueueGroup, To: latest})
			if err != nil {
				s.t.Fatal(err)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := newShell(t)
			s.ok("topic", "create", "mail", "--partitions", "1")
			s.ok("group", "create", "mail", "--group", "workers")
			s.ok("event", "publish", "mail", "waits", "--count", "2")
			deliveries := s.receive("mail")
			s.settle("mail", deliveries[0].Id, almanacv1.DeliveryAction_DELIVERY_ACTION_SNOOZE, time.Hour)
			s.settle("mail", deliveries[1].Id, almanacv1.DeliveryAction_DELIVERY_ACTION_NACK, time.Hour)
			s.ok("event", "publish", "mail", "skipped")
			reset(s)
			s.wantOutput("event list mail --group workers --state ready,snoozed,backoff", `^(.* waits-.\n){2}$`)
		})
	}
}

// The search for the jobs behind a dead letter would stall the range.
func TestGroupResetLimitsItsSearchForBlockedJobs(t *testing.T) {
	tier.Slow(t)
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "mail", "--partitions", "1")
	s.ok("group", "create", "mail", "--group", "workers", "--ordered", "--max-attempts", "1")
	s.ok("event", "publish", "mail", "poison", "--key", "k", "--id", "poison")
	s.settle("mail", s.receive("mail")[0].Id, almanacv1.DeliveryAction_DELIVERY_ACTION_NACK, 0)
	s.ok("event", "publish", "mail", "x", "--count", "100001")
	s.ok("event", "publish", "mail", "blocked", "--key", "k")
	const reset = "group reset mail --group workers --to latest"
	s.wantFailure(reset, cli.ExitError, "first cancel its waiting and dead jobs")
	s.ok("event", "cancel", "mail", "--group", "workers", "--state", "dead,backoff,snoozed", "--all")
	s.wantOutput(reset, "100002 are skipped")
}

// A node of 0.5.0 drops the waiting jobs unless the request has the field.
func TestGroupResetAsksToKeepWaitingJobs(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "mail")
	s.ok("group", "create", "mail", "--group", "workers")
	asked := false
	s.dial = append(s.dial, grpc.WithChainUnaryInterceptor(func(ctx context.Context, method string, request, response any,
		conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
	) error {
		if r, ok := request.(*almanacv1.GroupsResetRequest); ok {
			asked = r.KeepWaiting
		}
		return invoke(ctx, method, request, response, conn, options...)
	}))
	s.ok("group", "reset", "mail", "--group", "workers", "--to", "latest")
	if !asked {
		t.Error("the request lacks keep_waiting")
	}
}

func TestWorkerKeepsDeadRetentionOfOperator(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	c := s.node().Client()
	task := client.NewTask[int, int](client.NewQueue("mail", client.QueueOptions{}), "send", client.TaskOptions{})
	handle, err := task.Enqueue(t.Context(), c, 1)
	if err != nil {
		t.Fatal(err)
	}
	s.wantOutput("group list mail -o json", `"dead_retention_ms":0\b`)
	s.ok("group", "alter", "mail", "--group", "workers", "--dead-retention", "30d")
	handler := task.Handler(func(context.Context, int) (int, error) { return 0, nil })
	served := make(chan error, 1)
	go func() { served <- c.Serve(t.Context(), client.ServeOptions{}, handler) }()
	t.Cleanup(func() { <-served })
	if _, err := handle.Result(t.Context()); err != nil {
		t.Fatal(err)
	}
	s.wantOutput("group list mail -o json", `"dead_retention_ms":2592000001\b`)
}
