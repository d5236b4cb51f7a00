package node

import (
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

// suspensionFor returns a suspension of an hour that awaits one child.
func suspensionFor(topic, child string) *almanacv1.WorkflowSuspension {
	children := &almanacv1.AwaitedChildren{Topic: topic, Group: "g", Events: []*almanacv1.EventRef{{MessageId: child}}}
	return &almanacv1.WorkflowSuspension{
		Steps: 1, UntilMs: time.Now().Add(time.Hour).UnixMilli(), Children: []*almanacv1.AwaitedChildren{children},
	}
}

func TestParentIsWokenByEachEndOfAChild(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 2, 0, &almanacv1.GroupPolicy{MaxAttempts: new(uint32(1))})
	d := p.startWorkflow("parent")
	for i, action := range []string{"ACK", "NACK"} {
		child := p.deliveries[i]
		p.suspend(d, suspensionFor("t", child.MessageId))
		p.update(child, action, 0)
		d = p.next("parent")
		if d.Failures != 0 {
			t.Errorf("the wake has used an attempt: %v", d)
		}
	}
}

// Such a parent would find its child unfinished, suspend again, and be woken again at once.
func TestParentIsNotWokenWhileItsCancelledChildRuns(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 1, 0, &almanacv1.GroupPolicy{})
	p.check(p.Events.Cancel(p.ctx, "t", client.EventRef{MessageID: "0"}))
	p.suspend(p.startWorkflow("parent"), suspensionFor("t", "0"))
	if d := p.receive(500); d != nil {
		t.Errorf("received %v", d)
	}
}

func TestParentIsWokenOnlyByChildrenThatItsWorkerMayAwait(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{
		"stranger": {"subscribe:mail"}, "worker": {"subscribe:mail", "publish:secret"},
	})
	events, root := almanacv1.NewEventsClient(s.conn), s.as("root")
	_, err := events.CreateTopic(root, &almanacv1.CreateTopicRequest{Name: "secret", Partitions: 1})
	wantCode(t, "creating a topic", err, codes.OK)
	for _, topic := range []string{"mail", "secret"} {
		_, err = almanacv1.NewGroupsClient(s.conn).Create(root, &almanacv1.GroupsCreateRequest{Topic: topic, Group: "g"})
		wantCode(t, "creating a group", err, codes.OK)
	}
	receive := func(waitMS int64) []*almanacv1.Delivery {
		r, err := events.Receive(root, &almanacv1.ReceiveRequest{Topic: "mail", Group: "g", WaitMs: &waitMS})
		wantCode(t, "receiving", err, codes.OK)
		return r.GetEvents()
	}
	// A child that does not exist counts as ended.
	suspendAs := func(user string) {
		_, err := events.Publish(root, &almanacv1.PublishRequest{Topic: "mail", Events: []*almanacv1.NewEvent{{}}})
		wantCode(t, "publishing", err, codes.OK)
		write := &almanacv1.RecordWrite{
			DeliveryId: receive(20_000)[0].Id, Action: suspendAction, Suspension: suspensionFor("secret", "missing"),
		}
		_, err = almanacv1.NewRecordsClient(s.conn).Write(s.as(user),
			&almanacv1.RecordsWriteRequest{Topic: "mail", Group: "g", Writes: []*almanacv1.RecordWrite{write}})
		wantCode(t, "suspending", err, codes.OK)
	}
	suspendAs("stranger")
	if len(receive(500)) != 0 {
		t.Error("a wake has revealed the state of a job in another topic")
	}
	suspendAs("worker")
	if len(receive(20_000)) != 1 {
		t.Error("the parent was not woken")
	}
}
