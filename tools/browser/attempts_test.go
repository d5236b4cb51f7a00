package browser

import (
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func TestJobPageExplainsASlowJob(t *testing.T) {
	const topic, group = "thumbnails", "resize"
	browser, c := installed(t), cluster(t)
	w, api, ctx := open(t, browser, c.Nodes[0]), c.NewClient(client.Options{}), poll.Context(t, 3*time.Minute)
	events := almanacv1.NewEventsClient(api.Conn())
	receive := func(worker string) string {
		received, err := events.Receive(ctx, &almanacv1.ReceiveRequest{Topic: topic, Group: group, Member: worker})
		if len(received.GetEvents()) != 1 {
			t.Fatalf("received %v, %v", received, err)
		}
		return received.Events[0].Id
	}
	update := func(u *almanacv1.DeliveryUpdate) {
		w.check(events.UpdateDeliveries(ctx,
			&almanacv1.UpdateDeliveriesRequest{Topic: topic, Group: group, Updates: []*almanacv1.DeliveryUpdate{u}}))
	}
	w.check(api.Events.CreateTopic(ctx, topic, client.TopicOptions{Partitions: 1}))
	w.check(api.Groups.Create(ctx, &almanacv1.GroupsCreateRequest{
		Topic: topic, Group: group,
		Policy: &almanacv1.GroupPolicy{Mode: almanacv1.GroupMode_GROUP_MODE_ORDERED, BackoffMs: new(int64(1))},
	}))
	key := []byte("album-7")
	expires := []client.Header{{Name: "almanac-expires-ms", Value: []byte("1")}}
	expiresTomorrow := []client.Header{{Name: "almanac-expires-ms", Value: []byte("86400000")}}
	w.check(api.Events.Publish(ctx, topic, client.NewEvent{MessageID: "slow", OrderingKey: key},
		client.NewEvent{MessageID: "late", OrderingKey: key, Headers: expires},
		client.NewEvent{MessageID: "next", OrderingKey: key, Headers: expiresTomorrow}))
	page := "/ui/job?topic=" + topic + "&group=" + group + "&id="

	w.goTo(page + "slow")
	w.refreshUntil("#waits", "No worker is connected.")
	w.until(`document.querySelector("#attempts").hidden`)
	update(&almanacv1.DeliveryUpdate{
		Id: receive("<b>media-1"), Action: almanacv1.DeliveryAction_DELIVERY_ACTION_NACK, Error: hostileText,
	})
	update(&almanacv1.DeliveryUpdate{
		Id: receive("media-2"), Action: almanacv1.DeliveryAction_DELIVERY_ACTION_EXTEND, DurationMs: 1,
	})
	last := receive("media-6c9f7d8b54-x2lqp.jobs.svc.cluster.local:41877")
	w.refreshUntil("#attempts li:nth-child(3)", "Running")
	w.goTo(page + "next")
	w.shows("#waits", "Waits for other jobs with the same key.")
	w.shows("#waits", "It expires unless it starts by ")

	update(&almanacv1.DeliveryUpdate{Id: last, Action: almanacv1.DeliveryAction_DELIVERY_ACTION_ACK})
	update(&almanacv1.DeliveryUpdate{
		Id: receive("media-1"), Action: almanacv1.DeliveryAction_DELIVERY_ACTION_GIVE_UP,
		Error: strings.Repeat("long ", 300),
	})
	w.refreshUntil("#error", "Only the first 1,024 bytes are stored.")
	w.shows("#attempts", "Only the first 1,024 bytes are stored.")
	w.goTo(page + "late")
	w.shows("#waits", "Expired: it could not start in time.")
	w.goTo(page + "slow")
	w.shows("#attempts li:nth-child(1)", "on <b>media-1")
	w.shows("#attempts li:nth-child(1) pre", shownText)
	w.shows("#attempts li:nth-child(2)", "no ack came before the deadline")
	w.shows("#attempts li:nth-child(3)", "Succeeded")
	w.until(`document.querySelector("#attempts b, main script") === null`)
	w.pictures("attempts")
}
