package main

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/history"
)

// receive returns the jobs of a queue that one poll gets.
func (s *shell) receive(queue string) []*almanacv1.Delivery {
	s.t.Helper()
	received, err := almanacv1.NewEventsClient(s.node().Client().Conn()).Receive(s.t.Context(),
		&almanacv1.ReceiveRequest{Topic: queue, Group: client.QueueGroup, Max: 1000})
	if err != nil {
		s.t.Fatal(err)
	}
	return received.Events
}

// start enqueues a job in the queue mail and receives it. The queue must have no other ready job.
func (s *shell) start(id string) (deliveryID string) {
	s.t.Helper()
	s.ok("event", "publish", "mail", id, "--id", id)
	return s.receive("mail")[0].Id
}

func (s *shell) settle(queue, deliveryID string, action almanacv1.DeliveryAction, delay time.Duration) {
	s.t.Helper()
	update := &almanacv1.DeliveryUpdate{Id: deliveryID, Action: action, DurationMs: delay.Milliseconds()}
	settled, err := almanacv1.NewEventsClient(s.node().Client().Conn()).UpdateDeliveries(s.t.Context(),
		&almanacv1.UpdateDeliveriesRequest{
			Topic: queue, Group: client.QueueGroup, Updates: []*almanacv1.DeliveryUpdate{update},
		})
	if err != nil || settled.Results[0].Error != nil {
		s.t.Fatalf("%v: %v, %v", update, settled, err)
	}
}

// unfinished returns the sorted payloads of a queue's jobs.
func (s *shell) unfinished(queue string) (payloads []string) {
	s.t.Helper()
	const states = "pending,ready,running,backoff,snoozed,dead"
	for line := range strings.Lines(s.ok("event", "list", queue, "--group", client.QueueGroup, "--state", states)) {
		words := strings.Fields(line)
		payloads = append(payloads, words[len(words)-1])
	}
	slices.Sort(payloads)
	return payloads
}

// keyedJobs exceeds the number of jobs that a listing examines at a time.
const keyedJobs = 70

// fillOutgrownQueue gives the queue mail a job of each kind, and returns their payloads.
func (s *shell) fillOutgrownQueue() (staying, moving []string) {
	s.ok("topic", "create", "mail", "--partitions", "2")
	s.ok("group", "create", "mail", "--group", client.QueueGroup, "--ack-deadline", "1h", "--ordered")
	s.start("running")
	s.settle("mail", s.start("backoff"), almanacv1.DeliveryAction_DELIVERY_ACTION_NACK, time.Hour)
	s.settle("mail", s.start("snoozed"), almanacv1.DeliveryAction_DELIVERY_ACTION_SNOOZE, time.Hour)
	s.settle("mail", s.start("dead"), almanacv1.DeliveryAction_DELIVERY_ACTION_GIVE_UP, 0)
	s.settle("mail", s.start("redriven"), almanacv1.DeliveryAction_DELIVERY_ACTION_GIVE_UP, 0)
	s.settle("mail", s.start("woken"), almanacv1.DeliveryAction_DELIVERY_ACTION_SNOOZE, time.Hour)
	s.ok("event", "publish", "mail", "checked", "--id", "checked", "--only-if", "a absent")
	s.settle("mail", s.receive("mail")[0].Id, almanacv1.DeliveryAction_DELIVERY_ACTION_RELEASE, 0)
	for _, line := range []string{
		"event retry mail --group workers --id redriven",
		"event retry mail --group workers --id woken",
		"event publish mail signalled --id signalled --in 1h --header task=" + history.TaskPrefix + "chat",
		"event signal mail message --id signalled",
		"event publish mail child --id child --header " + history.HeaderParent + "=mail/snoozed",
		"event publish mail anonymous",
		"schedule put mail daily --every 24h scheduled",
		"event publish mail older --id twin",
		"event publish mail newer --id twin --replace --in 1h",
		"event publish mail later --id later --in 1h --header task=remind",
	} {
		s.ok(strings.Fields(line)...)
	}
	s.ok("event", "publish", "mail", "guarded", "--id", "guarded", "--in", "1h", "--only-if", "a absent")
	s.ok("event", "publish", "mail", "keyed", "--id", "keyed", "--key", "k", "--count", fmt.Sprint(keyedJobs))
	staying = strings.Fields(
		"anonymous backoff checked child dead older redriven running scheduled signalled snoozed woken")
	moving = []string{"guarded", "later", "newer"}
	for i := range keyedJobs {
		moving = append(moving, fmt.Sprint("keyed-", i+1))
	}
	slices.Sort(moving)
	return staying, moving
}

func TestManualMovesEachJobOfOutgrownQueueOnce(t *testing.T) {
	page, err := os.ReadFile("../../docs/operating/jobs.md")
	if err != nil {
		t.Fatal(err)
	}
	recipe := regexp.MustCompile("(?s)## Outgrow a queue.*?```sh\n(.*?)```").FindStringSubmatch(string(page))[1]
	commands := strings.Split(recipe, "&&\n")
	// Only the creation refuses to run twice, because an existing queue may have too few partitions.
	repeatable := strings.Join(commands[1:], "&&\n")
	repeated := commands[0] + "\n"
	for _, command := range commands[1:] {
		repeated += command + "\n" + command + "\n"
	}
	for name, script := range map[string]string{
		"uninterrupted":                   recipe,
		"each command repeated":           strings.ReplaceAll(repeated, "\n\n", "\n"),
		"started again after the publish": strings.Join(commands[:5], "&&") + "\n" + repeatable,
		"started again after the cancel":  strings.Join(commands[:6], "&&") + "\n" + repeatable,
	} {
		t.Run(name, func(t *testing.T) {
			t.Chdir(t.TempDir())
			s := newShell(t)
			staying, moving := s.fillOutgrownQueue()
			const pending = "event list mail --id-prefix guarded -o json"
			original := placeFields.ReplaceAllString(s.ok(strings.Fields(pending)...), "")

			s.script(script)

			// The group must exist already, or retention could delete the copies before a worker starts.
			s.ok("group", "alter", "mail2", "--group", client.QueueGroup, "--ordered", "--ack-deadline", "1h")
			if got := s.unfinished("mail"); !slices.Equal(got, staying) {
				t.Errorf("the old queue has %q, want %q", got, staying)
			}
			if got := s.unfinished("mail2"); !slices.Equal(got, moving) {
				t.Fatalf("the new queue has %q, want %q", got, moving)
			}
			if copies := s.contents("mail2"); !strings.Contains(copies, original) {
				t.Errorf("the new queue lacks %s", original)
			}
			if len(s.receive("mail")) == 0 {
				t.Error("the old queue is still paused")
			}
			for i := range keyedJobs {
				job := s.receive("mail2")[0]
				s.want(string(job.Payload), fmt.Sprint("keyed-", i+1))
				s.settle("mail2", job.Id, almanacv1.DeliveryAction_DELIVERY_ACTION_ACK, 0)
			}
		})
	}
}

func TestEventListMovableChecksFlagsAndCountsOmittedJobs(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1")
	s.ok("group", "create", "t", "--group", "g")
	s.ok("event", "publish", "t", "anonymous")
	s.ok("event", "publish", "t", "job", "--id", "j", "--count", "3")
	s.wantOutput("event list t --group g --state ready --movable --limit 2",
		`^.* job-1\n.* job-2\n.*not movable: 1 event\n$`)
	for _, flags := range []string{"", "--group g", "--state ready", "--group g --state ready,dead"} {
		r := s.run(strings.Fields("event list t --movable " + flags)...)
		if r.code != cli.ExitUsage || !strings.Contains(r.err, "--movable requires") {
			t.Errorf("%q: got %+v", flags, r)
		}
	}
}

// A pause does not take back what a worker has prefetched, so such a job can start during a move.
func TestEventListMovableOmitsPrefetchedJob(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1")
	s.ok("event", "publish", "t", "job", "--id", "j", "--count", "2")
	stream, err := almanacv1.NewEventsClient(s.node().Client().Conn()).Subscribe(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	open := &almanacv1.SubscribeOpen{Topic: "t", Group: "g", Credits: 1, TellsTaken: true}
	if err := stream.Send(&almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Open{Open: open}}); err != nil {
		t.Fatal(err)
	}
	for prefetched := false; !prefetched; {
		response, err := stream.Recv()
		if err != nil {
			t.Fatal(err)
		}
		prefetched = len(response.GetDeliveries().GetEvents()) > 0
	}
	s.ok("group", "pause", "t", "--group", "g")
	s.wantOutput("event list t --group g --state ready --movable", `^.* job-2\n.*not movable: 1 event\n$`)
}
