package node

import (
	"fmt"
	"math"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// publishAt publishes an event to the topic t.
func (c *cronosClient) publishAt(id string, due time.Time) *cronosdb.PublishResponse {
	c.Helper()
	e := cronosEvent("t", id)
	e.ScheduleTs = due.UnixMilli()
	return c.publish(e, false)
}

// publishWithReminder publishes "first", "reminder", "a" and "b" to the topic t, with the offsets
// 0 to 3. The reminder is due last, and has fallen due when the function returns.
func (c *cronosClient) publishWithReminder() {
	c.Helper()
	var reminderMS int64
	c.publishAll("first")
	for delay := 500 * time.Millisecond; ; delay *= 2 {
		batch := []*cronosdb.Event{cronosEvent("t", "reminder"), cronosEvent("t", "a"), cronosEvent("t", "b")}
		reminderMS = time.Now().Add(delay).UnixMilli()
		batch[0].ScheduleTs = reminderMS
		_, err := c.PublishBatch(c.ctx, &cronosdb.PublishBatchRequest{Events: batch})
		c.check(err)
		if c.replayIDs(&cronosdb.ReplayRequest{EndTs: reminderMS - 1}) == "firstab" {
			break
		}
		// The batch took longer than the delay, so its events have the same due time.
		c.check(c.own.Events.DeleteTopic(c.ctx, "t"))
		c.publishAll("first")
	}
	poll.True(c.T, "the reminder's due time", func() bool {
		return c.replayIDs(&cronosdb.ReplayRequest{StartTs: reminderMS}) == "reminder"
	})
}

// replayIDs replays the topic t, and returns the concatenated message IDs.
func (c *cronosClient) replayIDs(r *cronosdb.ReplayRequest) string {
	c.Helper()
	r.Topic = "t"
	ids, err := c.replay(r)
	c.check(err)
	return ids
}

// wantFromOffset checks the first deliveries of a new group of the topic t.
func (c *cronosClient) wantFromOffset(group string, offset int64, ids ...string) {
	c.Helper()
	next := c.subscribe(&cronosdb.SubscribeRequest{ConsumerGroup: group, Topic: "t", StartOffset: offset})
	for _, id := range ids {
		c.wantDelivery(next, id)
	}
}

func (c *cronosClient) lastOffset() int64 {
	c.Helper()
	p, err := c.GetPartition(c.ctx, &cronosdb.GetPartitionRequest{})
	c.check(err)
	log, err := c.GetWALStatus(c.ctx, &cronosdb.GetWALStatusRequest{})
	if c.check(err); p.HighWatermark != log.LastOffset {
		c.Errorf("the last offsets differ: %v and %v", p, log)
	}
	return log.LastOffset
}

// seekLatest does what CronosDB's client does.
func (c *cronosClient) seekLatest() int64 {
	c.Helper()
	p, err := c.GetPartition(c.ctx, &cronosdb.GetPartitionRequest{})
	c.check(err)
	return p.LastOffset + 1
}

// seekPastHistory seeks until no event of the topic t is as recent as the result.
func (c *cronosClient) seekPastHistory() (offset int64) {
	c.Helper()
	poll.True(c.T, "the next millisecond", func() bool {
		offset = c.seekLatest()
		return c.replayIDs(&cronosdb.ReplayRequest{StartOffset: offset}) == ""
	})
	return offset
}

func TestCronosReplaySelectsByTimeOrByOffset(t *testing.T) {
	c := startCronos(t, "")
	hour := time.Now().Add(time.Hour)
	c.publishAt("y", hour.Add(time.Hour))
	c.publishAt("x", hour)
	c.publishAll("a", "b")
	last := c.publish(cronosEvent("t", "c"), false)
	poll.True(t, "the due time", func() bool {
		return c.replayIDs(&cronosdb.ReplayRequest{StartTs: 1}) == "abc"
	})
	for _, test := range []struct {
		r    *cronosdb.ReplayRequest
		want string
	}{
		{&cronosdb.ReplayRequest{StartTs: 1, Count: 1}, "abc"},
		{&cronosdb.ReplayRequest{EndTs: last.ScheduleTs, Count: 1, StartOffset: 4}, "abc"},
		{&cronosdb.ReplayRequest{EndTs: last.ScheduleTs, PartitionId: -1, Speed: 100}, "abc"},
		{&cronosdb.ReplayRequest{StartTs: last.ScheduleTs + 1}, ""},
		{&cronosdb.ReplayRequest{EndTs: hour.UnixMilli(), Count: 1}, "abcx"},
		{&cronosdb.ReplayRequest{StartTs: hour.UnixMilli(), EndTs: math.MaxInt64}, "xy"},
		{&cronosdb.ReplayRequest{}, "abcxy"},
		{&cronosdb.ReplayRequest{Speed: 1}, "abcxy"},
		{&cronosdb.ReplayRequest{Count: 1}, "y"},
		{&cronosdb.ReplayRequest{StartOffset: 1, Count: 2}, "ax"},
		{&cronosdb.ReplayRequest{StartOffset: 3, PartitionId: -1}, "bc"},
		{&cronosdb.ReplayRequest{StartOffset: 4, Count: math.MaxInt64}, "c"},
		{&cronosdb.ReplayRequest{StartOffset: 5}, ""},
	} {
		if got := c.replayIDs(test.r); got != test.want {
			t.Errorf("%v: got %q, want %q", test.r, got, test.want)
		}
	}
	for _, r := range []*cronosdb.ReplayRequest{{Speed: -1}, {Speed: 0.0009}, {Count: -1}, {PartitionId: 1}, {StartTs: 2, EndTs: 1}} {
		r.Topic = "t"
		_, err := c.replay(r)
		wantCode(t, r.String(), err, codes.InvalidArgument)
	}
}

func TestCronosReplayAcceptsTheProbeWithoutATopic(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{"ann": {"subscribe:mail"}})
	c := newCronosClient(t, s.Node)
	c.ctx = s.as("root")
	c.publish(cronosEvent("secret", "a"), false)
	c.ctx = s.as("ann")
	if ids, err := c.replay(&cronosdb.ReplayRequest{Count: 1}); ids != "" || err != nil {
		t.Errorf("got %q, %v", ids, err)
	}
	_, err := c.replay(&cronosdb.ReplayRequest{Count: 2})
	wantCode(t, "another replay without a topic", err, codes.InvalidArgument)
}

func TestCronosStartOffsetDeliversWhatAReplayOmitted(t *testing.T) {
	c := startCronos(t, "")
	c.publishWithReminder()
	c.publishAll("new")
	c.wantFromOffset("after b", 4, "reminder", "new")
	c.publishAll("newest")
	c.wantFromOffset("after new", 5, "newest")
}

// A client that seeks to a time subscribes at the offset of the first event from that time on.
func TestCronosStartOffsetDeliversEverythingAfterItsEvent(t *testing.T) {
	c := startCronos(t, "")
	c.publishWithReminder()
	c.publishAll("new")
	c.wantFromOffset("g", 2, "a", "b", "reminder", "new")
}

func TestCronosStartOffsetLosesNothingIfTheLastEventIsDeleted(t *testing.T) {
	c := startCronos(t, "")
	reminder := c.publishAt("reminder", time.Now().Add(time.Second))
	last := c.publishAt("cancelled", time.Now().Add(time.Hour))
	_, err := c.own.Events.Cancel(c.ctx, "t", client.EventRef{MessageID: "cancelled"})
	c.check(err)
	if reminder.ScheduleTs <= time.Now().UnixMilli() {
		t.Skip("this machine was too slow to see the event pending")
	}
	poll.True(t, "the reminder's due time", func() bool {
		return c.replayIDs(&cronosdb.ReplayRequest{StartTs: 1}) == "reminder"
	})
	c.publishAll("new")
	c.wantFromOffset("g", last.Offset+1, "reminder", "new")
}

// No other event can show what the client has seen: the pending run of a schedule, for example, gets
// a new revision when its payload changes.
func TestCronosStartOffsetSkipsNothingIfTheLastEventIsRescheduled(t *testing.T) {
	c := startCronos(t, "")
	c.publishAll("old")
	put := func(payload string) {
		_, err := c.own.Schedules.Put(c.ctx, "t", "s",
			client.ScheduleDefinition{Every: 80_000 * time.Hour, Payload: []byte(payload)})
		c.check(err)
	}
	put("one")
	poll.True(t, "the pending run", func() bool { return c.lastOffset() == 1 })
	last := c.publishAt("last", time.Now().Add(time.Hour))
	_, err := c.own.Events.Reschedule(c.ctx, "t", client.EventRef{MessageID: "last"}, client.NewEvent{Delay: 2 * time.Hour})
	c.check(err)
	put("two")
	c.wantFromOffset("g", last.Offset+1, "old")
}

func TestCronosReplayLeavesUndecidedEventsToTheSubscription(t *testing.T) {
	c := startCronos(t, "")
	c.publishAll("a")
	absent := client.Guard{Compares: []client.Compare{client.CompareVersion([]byte("k"), client.Equal, 0)}}
	_, err := c.own.Events.Publish(c.ctx, "t", client.NewEvent{MessageID: "holds", OnlyIf: absent},
		client.NewEvent{MessageID: "undecided", OnlyIf: absent, Delay: time.Hour})
	c.check(err)
	last := c.publish(cronosEvent("t", "b"), false)
	poll.True(t, "a replay of the decided events", func() bool {
		return c.replayIDs(&cronosdb.ReplayRequest{}) == "aholdsb"
	})
	c.publishAll("new")
	c.wantFromOffset("g", last.Offset+1, "holds", "new")
}

func TestCronosStartOffsetSkipsNothingInSeveralPartitions(t *testing.T) {
	c := startCronos(t, "2")
	c.publishAll("a")
	next := c.subscribe(&cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t", PartitionId: -1, StartOffset: 1})
	c.wantDelivery(next, "a")
}

func TestCronosLastOffsetIsTheEndOfEveryTopic(t *testing.T) {
	c := startCronos(t, "")
	if got := c.lastOffset(); got != -1 {
		t.Errorf("without events, the last offset is %d", got)
	}
	c.publishAll("a", "b", "c")
	if got := c.lastOffset(); got != 2 {
		t.Errorf("with one topic, the last offset is %d", got)
	}
	for i := range 10 {
		c.publish(cronosEvent("longer", fmt.Sprint(i)), false)
	}
	for _, round := range []string{"1", "2"} { // The second uses the existing group.
		c.publishAll("old" + round)
		r := &cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t", StartOffset: c.seekPastHistory()}
		for _, id := range []string{"after the seek ", "before a reconnect "} {
			c.publishAll(id + round)
			next, disconnect := c.joinUntil(r)
			c.ack(&cronosdb.AckRequest{DeliveryId: c.wantDelivery(next, id+round).DeliveryId, Success: true})
			disconnect()
		}
	}
}

func TestCronosSeekLatestSkipsTheHistoryOfAnyTopic(t *testing.T) {
	t.Parallel()
	for _, partitions := range []uint32{1, 8} {
		t.Run(fmt.Sprint(partitions, " partitions"), func(t *testing.T) {
			c := startCronos(t, "")
			c.createTopic(partitions)
			c.publishAll("a", "b", "c", "d")
			c.publishAt("cancelled", time.Now().Add(time.Hour))
			_, err := c.own.Events.Cancel(c.ctx, "t", client.EventRef{MessageID: "cancelled"})
			c.check(err)
			offset := c.seekPastHistory()
			c.publishAt("new", time.UnixMilli(1))
			c.wantFromOffset("g", offset, "new")
		})
	}
}

func TestCronosSeekLatestSkipsNothingInALaterTopic(t *testing.T) {
	c := startCronos(t, "")
	c.publish(cronosEvent("other", "old"), false)
	offset := c.seekLatest()
	c.publishAll("a", "b")
	c.wantFromOffset("g", offset, "a", "b")
}

func TestCronosReplayStartsAtTheResultOfSeekLatest(t *testing.T) {
	c := startCronos(t, "")
	c.publishAll("old")
	start := c.seekPastHistory()
	c.publishAt("x", time.Now().Add(time.Hour))
	c.publishAt("a", time.UnixMilli(1))
	end := c.seekLatest()
	for _, count := range []int64{0, 2, end - start} {
		if got := c.replayIDs(&cronosdb.ReplayRequest{StartOffset: start, Count: count}); got != "ax" {
			t.Errorf("with the count %d, got %q", count, got)
		}
	}
	_, err := c.replay(&cronosdb.ReplayRequest{Topic: "t", StartOffset: end - 2})
	wantCode(t, "a replay of the last two events", err, codes.InvalidArgument)
	_, err = c.subscribe(&cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t", StartOffset: end - 2})()
	wantCode(t, "a subscription to the last two events", err, codes.InvalidArgument)
}

func TestCronosStartOffsetLeavesSkippedEventsToOtherMembers(t *testing.T) {
	c := startCronos(t, "")
	c.publishAll("a", "b", "c")
	c.wantFromOffset("g", 2, "c")
	next := c.subscribe(&cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t", StartOffset: -1})
	if got := c.receiveIDs(next, 2); got != "a b" {
		t.Errorf("got %s", got)
	}
}

func TestCronosDefaultStartOffsetDeliversEarlierEvents(t *testing.T) {
	c := startCronos(t, "")
	c.publishAll("a", "b")
	c.wantFromOffset("g", -1, "a", "b")
}

func TestCronosStartOffsetAppliesToAnExistingGroup(t *testing.T) {
	c := startCronos(t, "")
	c.publishAll("a", "b", "c")
	c.group(nil)
	c.wantFromOffset("g", 2, "c")
}

func TestCronosStartOffsetSparesAGroupFromBeforeLevel10(t *testing.T) {
	c := startCronos(t, "")
	c.publishAll("a", "b", "c")
	c.group(nil)
	_, err := events.Groups{Gateway: memberOf(c.node).events}.Alter(c.ctx, "t", "g", func(g *catalogue.Group) error {
		g.TrustsOffsets = false
		return nil
	})
	c.check(err)
	c.wantFromOffset("g", 2, "a", "b", "c")
}

// The client has a checkpoint from CronosDB, and repeats that offset when it reconnects.
func TestCronosStartOffsetBeyondTheEndSkipsNothing(t *testing.T) {
	c := startCronos(t, "")
	c.publishAll("first")
	r := &cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t", StartOffset: 3}
	next, disconnect := c.joinUntil(r)
	c.ack(&cronosdb.AckRequest{DeliveryId: c.wantDelivery(next, "first").DeliveryId, Success: true})
	disconnect()
	c.publishAll("a", "b", "c")
	if got := c.receiveIDs(c.subscribe(r), 3); got != "a b c" {
		t.Errorf("got %s", got)
	}
}

func (c *cronosClient) committedOffsets() map[int32]int64 {
	c.Helper()
	g, err := c.GetConsumerGroup(c.ctx, &cronosdb.GetConsumerGroupRequest{GroupId: "g"})
	c.check(err)
	return g.CommittedOffsets
}

func TestCronosCommittedOffsetsCoverNoUnfinishedEvent(t *testing.T) {
	c := startCronos(t, "")
	c.publishAll("a")
	c.publishAt("reminder", time.Now().Add(time.Hour))
	c.publishAll("b", "c")
	next := c.subscribe(&cronosdb.SubscribeRequest{ConsumerGroup: "g", Topic: "t"})
	a, b, last := c.wantDelivery(next, "a"), c.wantDelivery(next, "b"), c.wantDelivery(next, "c")
	for _, step := range []struct {
		d       *cronosdb.Delivery
		success bool
		want    string
	}{{b, true, "map[0:0]"}, {a, true, "map[0:1]"}, {last, false, "map[]"}} {
		r := c.ack(&cronosdb.AckRequest{DeliveryId: step.d.DeliveryId, Success: step.success})[0]
		if got := fmt.Sprint(c.committedOffsets()); !r.Success || r.CommittedOffset != -1 || got != step.want {
			t.Errorf("after %s: got %v and %s, want %s", step.d.Event.MessageId, r, got, step.want)
		}
	}
}
