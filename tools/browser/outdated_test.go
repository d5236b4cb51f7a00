package browser

import (
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// staleness tests a page whose node stalls. The page's clocks are advanced instead of waiting.
func (w *window) staleness() {
	w.goTo("/ui/topics")
	w.shows("#topics", hostileName)
	w.until(`{
		let skippedMs = 0;
		for (const clock of [Date, performance]) {
			const read = clock.now.bind(clock);
			clock.now = () => read() + skippedMs;
		}
		const send = fetch, { promise, resolve } = Promise.withResolvers();
		window.resume = resolve;
		window.lists = 0;
		fetch = async (url, options) => {
			await promise;
			if (url.endsWith("/ListTopics")) lists++;
			return send(url, options);
		};
		skippedMs += 30_000;
		document.dispatchEvent(new Event("visibilitychange"));
		skippedMs += 30_000;
		true }`)
	w.shows("#silence", "This node is slow to respond. This page was last updated at")
	w.pictures("stale")

	// The call has taken 30 s, but the next one follows soon.
	w.until(`(resume(), document.querySelector("#silence").hidden && lists >= 2)`)
	w.checkNoBrowserErrors()
}

// lateCancels tests jobs that succeed while the dialog of their cancel is open.
func (w *window) lateCancels(api *client.Client) {
	finish := func(deliveryID string) {
		w.check(almanacv1.NewRecordsClient(api.Conn()).Write(poll.Context(w.t, time.Minute),
			&almanacv1.RecordsWriteRequest{
				Topic: "late", Group: client.QueueGroup, Writes: []*almanacv1.RecordWrite{
					{DeliveryId: deliveryID, Action: almanacv1.RecordAction_RECORD_ACTION_FINISH, Value: []byte("1")},
				},
			}))
	}
	ctx := poll.Context(w.t, time.Minute)
	w.check(api.Events.CreateTopic(ctx, "late", client.TopicOptions{Partitions: 1}))
	w.check(api.Groups.Create(ctx, &almanacv1.GroupsCreateRequest{Topic: "late", Group: client.QueueGroup}))
	askToCancel := func(id string) (deliveryID string) {
		w.check(api.Events.Publish(ctx, "late", client.NewEvent{MessageID: id}))
		deliveryID = w.attempt(api, "late", client.QueueGroup, nil)
		w.goTo("/ui/job?queue=late&id=" + id)
		w.press(`[data-action="cancel"]`)
		return deliveryID
	}

	finish(askToCancel("before"))
	w.press("dialog .main")
	w.shows("dialog .fail", "The job had already succeeded.")

	// This job succeeds between the page's check and its cancel.
	deliveryID := askToCancel("between")
	w.until(`{ const send = fetch;
		fetch = async (url, options) => {
			if (url.endsWith("/Cancel")) await new Promise(resolve => { window.resume = resolve; });
			return send(url, options);
		}; true }`)
	w.press("dialog .main")
	w.until(`window.resume !== undefined`)
	finish(deliveryID)
	w.until(`(resume(), true)`)
	w.shows("dialog .fail", "The job had already succeeded.")

	askToCancel("running")
	w.press("dialog .main")
	w.shows("#said", "one that has started may still succeed")
}

// expiredJobs tests a job that expires in the queue of lateCancels.
func (w *window) expiredJobs(api *client.Client) {
	ctx := poll.Context(w.t, time.Minute)
	w.check(api.Events.Publish(ctx, "late", client.NewEvent{
		MessageID: "code-17", Payload: []byte("4711"),
		Headers: []client.Header{{Name: "almanac-expires-ms", Value: []byte("1")}},
	}))
	w.goTo("/ui/queue?name=late&jobs=ready")
	w.refreshUntil("#list", " s ago")
	w.check(almanacv1.NewEventsClient(api.Conn()).Receive(ctx,
		&almanacv1.ReceiveRequest{Topic: "late", Group: client.QueueGroup, WaitMs: new(int64(100))}))
	w.press(`[data-tab="expired"]`)
	w.refreshUntil("#list", "code-17")
	w.shows("#list .badge", "Expired")
	w.rows(1)
	w.pictures("queue-expired")
	w.press("#list a")
	w.shows("#status", "Expired")
}

// pausedQueue tests the queue of lateCancels, which has no waiting job.
func (w *window) pausedQueue() {
	w.goTo("/ui/queue?name=late")
	w.shows("#pause", "Pause")
	w.press("#pause")
	w.press("dialog .main")
	w.shows("#problems", "The queue is paused. Resume it to continue delivery.")
	w.pictures("queue-paused")
	w.press("#pause")
	w.shows("dialog", "Resume late?")
}
