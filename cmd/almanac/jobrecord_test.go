package main

import (
	"context"
	"regexp"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// recordShell has a topic "t" whose group "g" has the ready job "j".
func recordShell(t *testing.T) *shell {
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1", "--retention", "7d")
	s.ok("group", "create", "t", "--group", "g")
	s.ok("event", "publish", "t", "x", "--id", "j")
	return s
}

// attempt receives a job, and applies the writes to its record in order.
func (s *shell) attempt(writes ...*almanacv1.RecordWrite) {
	s.t.Helper()
	s.attemptIn("g", writes...)
}

func (s *shell) attemptIn(group string, writes ...*almanacv1.RecordWrite) {
	s.t.Helper()
	ctx, conn := s.t.Context(), s.node().Client().Conn()
	received, err := almanacv1.NewEventsClient(conn).Receive(ctx, &almanacv1.ReceiveRequest{Topic: "t", Group: group})
	if len(received.GetEvents()) != 1 {
		s.t.Fatalf("received %v, %v", received, err)
	}
	for _, w := range writes {
		w.DeliveryId = received.Events[0].Id
		written, err := almanacv1.NewRecordsClient(conn).Write(ctx,
			&almanacv1.RecordsWriteRequest{Topic: "t", Group: group, Writes: []*almanacv1.RecordWrite{w}})
		if err != nil || written.Results[0].Error != nil {
			s.t.Fatalf("%v: %v, %v", w, written, err)
		}
	}
}

// wantJob checks that the output of `event get` matches the patterns.
func (s *shell) wantJob(format string, patterns ...string) {
	s.t.Helper()
	out := s.ok("event", "get", "t", "--id", "j", "-o", format)
	for _, pattern := range patterns {
		if !regexp.MustCompile(pattern).MatchString(out) || strings.Contains(out, "\x1b") {
			s.t.Errorf("%q must match %s, and have no escape character", out, pattern)
		}
	}
}

func TestEventGetFollowsJobRecord(t *testing.T) {
	t.Parallel()
	s := recordShell(t)
	s.wantJob("text", `status +ready\nwaits because +no worker is connected\n$`)
	s.wantJob("json", `"wait_reason":"no_worker",.*"attempts":\[\]`)

	const name = "ok\x1b"
	long := []byte(strings.Repeat("7", 100))
	s.attempt([]*almanacv1.RecordWrite{
		{Action: almanacv1.RecordAction_RECORD_ACTION_STEP, Name: "create", Value: long},
		{Action: almanacv1.RecordAction_RECORD_ACTION_PROGRESS, Value: []byte("half\x1b")},
		{Action: almanacv1.RecordAction_RECORD_ACTION_SLEEP, Name: "nap", DurationMs: new(int64(3_600_000))},
		{Action: almanacv1.RecordAction_RECORD_ACTION_WAIT, Name: name},
		{Action: almanacv1.RecordAction_RECORD_ACTION_SUSPEND, Awaited: []string{name}},
	}...)
	s.wantJob("text", `status +snoozed`, `waits for +sleep nap until .*, signal "ok`, `progress +"half`,
		`step +create +done +- +7{60}\.\.\.`)
	s.wantJob("json", `"waits_for":\["nap","ok\\u001b"\]`, `"value":"7{100}"`)

	s.node().Advance(6 * 24 * time.Hour)
	s.want(s.input("true\n", "event", "signal", "t", name, "-", "--id", "j").out, "sent\n")
	s.want(s.ok("event", "signal", "t", name, "false", "--id", "j", "-o", "json"), `{"answer":"duplicate"}`+"\n")
	s.wantJob("text", `status +\w+\n(waits because .*\n)?progress`, `nap +slept`,
		`wait .* signalled .*\n.* signal .* true\n`)

	s.attempt(&almanacv1.RecordWrite{Action: almanacv1.RecordAction_RECORD_ACTION_FINISH, Value: []byte("42")})
	s.wantFailure("event signal t other --id j", 1, "its job has ended")
	s.wantOutput("event list t --group g --state succeeded", `^t/0 \S+ id=j ended .* x\n$`)
	s.expireEvent()
	s.wantJob("text", `payload +x`, `status +succeeded`, `result +42`, `step +create`)
	s.wantOutput("event list t --group g --state succeeded", `^t/0 \S+ id=j ended .* x\n$`)
}

func TestEventGetShowsAttempts(t *testing.T) {
	t.Parallel()
	s := recordShell(t)
	ctx := s.t.Context()
	events := almanacv1.NewEventsClient(s.node().Client().Conn())
	received, err := events.Receive(ctx, &almanacv1.ReceiveRequest{Topic: "t", Group: "g", Member: "ada\x1b"})
	if len(received.GetEvents()) != 1 {
		t.Fatalf("received %v, %v", received, err)
	}
	s.wantJob("text", `ATTEMPT +STARTED +DURATION +WORKER +ERROR\nrunning +\w.* \d\S*s +"ada\\x1b" +-\n$`)
	nack := &almanacv1.DeliveryUpdate{
		Id: received.Events[0].Id, Action: almanacv1.DeliveryAction_DELIVERY_ACTION_NACK, DurationMs: 1,
		Error: "boom\x1b\nat line 2",
	}
	_, err = events.UpdateDeliveries(ctx,
		&almanacv1.UpdateDeliveriesRequest{Topic: "t", Group: "g", Updates: []*almanacv1.DeliveryUpdate{nack}})
	if err != nil {
		t.Fatal(err)
	}
	s.attempt(&almanacv1.RecordWrite{Action: almanacv1.RecordAction_RECORD_ACTION_FINISH})
	s.wantJob("text", `\nfailed .*"ada\\x1b" +"boom.*\nsucceeded .* -\n$`)
	s.wantJob("json", `"attempts":\[{"outcome":"failed","started_ms":\d{13},"ended_ms":\d{13},"worker":"ada\\u001b",`+
		`"error":"boom\\u001b\\nat line 2"},{"outcome":"succeeded",`)
}

func TestEventGetShowsThatAJobHasExpired(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1")
	s.ok("group", "create", "t", "--group", "g")
	s.ok("event", "publish", "t", "x", "--id", "j", "--header", "almanac-expires-ms=1000")
	s.node().Advance(time.Minute)
	s.ok("event", "publish", "t", "x", "--id", "next")
	s.attempt()
	poll.Until(t, time.Minute, "the expiry", func(context.Context) string {
		out := s.ok("event", "get", "t", "--id", "j", "-o", "json")
		if strings.Contains(out, `"expired":true`) {
			return ""
		}
		return out
	})
	s.wantJob("text", `status +expired: it could not start in time`)
}

// expireEvent waits until retention has deleted the event of recordShell, which is six days old.
func (s *shell) expireEvent() {
	s.t.Helper()
	s.node().Advance(2 * 24 * time.Hour)
	poll.Until(s.t, time.Minute, "the event's deletion", func(context.Context) string {
		s.node().Advance(time.Second)
		return s.run("event", "list", "t", "--state", "all").out
	})
}

func TestEventGetShowsARecordWithoutItsEvent(t *testing.T) {
	t.Parallel()
	s := recordShell(t)
	s.node().Advance(6 * 24 * time.Hour)
	s.attempt(&almanacv1.RecordWrite{Action: almanacv1.RecordAction_RECORD_ACTION_FINISH, Value: []byte("42")})
	s.expireEvent()
	s.wantJob("text", `state +deleted`, `status +succeeded`, `result +42`)
	s.wantOutput("event list t --group g --state succeeded -o json", `"id":"j",.*"ended_ms":\d{13}`)
}

func TestEventSignalRejectsBadInput(t *testing.T) {
	t.Parallel()
	s := recordShell(t)
	for line, code := range map[string]int{
		"ok yes --id j": cli.ExitUsage, "ok": cli.ExitUsage, "--id j": cli.ExitUsage, "ok --id other": cli.ExitError,
	} {
		if r := s.run(strings.Fields("event signal t " + line)...); r.code != code {
			t.Errorf("%s: %+v", line, r)
		}
	}
}
