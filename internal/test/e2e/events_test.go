//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/lincheck"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

const (
	eventTopic = "jobs"
	eventGroup = "workers"
)

// place identifies one event. If a message id is published again after its event was due, there
// is a second event with the same id.
type place struct {
	id  string
	pos base.Position
}

// eventLoad has publishers and members of one group. It records everything.
type eventLoad struct {
	c        *cluster
	group    string
	recorder *lincheck.Recorder

	mu        sync.Mutex
	published map[place]bool           // acknowledged
	positions map[string]base.Position // by message id, from the last acknowledgement
	delivered map[place]int
	acked     map[place]time.Time // certainly committed
	again     []string            // deliveries long after a committed ack
	worst     time.Duration       // highest lateness
	unsure    int
	failures  map[string]int
	repeats   int // number of publishes that were reported as duplicates
	total     atomic.Int64

	nameless map[string]map[base.Position]bool // deliveries of events without message id, by payload
	once     []string                          // payloads of those that were acknowledged
}

func newEventLoad(c *cluster) *eventLoad {
	return &eventLoad{
		c: c, group: eventGroup, recorder: lincheck.NewRecorder(nil),
		published: make(map[place]bool), positions: make(map[string]base.Position),
		delivered: make(map[place]int), acked: make(map[place]time.Time), failures: make(map[string]int),
		nameless: make(map[string]map[base.Position]bool),
	}
}

// publish publishes a batch repeatedly until each event is acknowledged. It first records the
// possible events.
func (l *eventLoad) publish(ctx context.Context, events ...client.NewEvent) {
	now := time.Now()
	for i := range events {
		due := now.Add(events[i].Delay).UnixMilli()
		if !events[i].Due.IsZero() {
			due = events[i].Due.UnixMilli()
		}
		l.recorder.Attempted(lincheck.Attempt{
			EventID: lincheck.EventID{Topic: eventTopic, ID: events[i].MessageID}, DueMS: due,
		})
	}
	for len(events) > 0 {
		call, cancel := context.WithTimeout(ctx, patient)
		results, err := l.c.Client.Events.Publish(call, eventTopic, events...)
		cancel()
		var left []client.NewEvent
		for i, e := range events {
			if i < len(results) && results[i].Err != nil && err == nil {
				err = results[i].Err
			}
			if i >= len(results) || results[i].Err != nil {
				left = append(left, e)
				continue
			}
			l.acknowledged(e.MessageID, results[i])
		}
		if err != nil {
			l.mu.Lock()
			l.unsure++
			l.failures[err.Error()]++
			l.mu.Unlock()
		}
		if events = left; ctx.Err() != nil {
			return
		}
	}
}

// publishNameless publishes an event that only its request can tell from a copy.
func (l *eventLoad) publishNameless(ctx context.Context, payload string) {
	ctx, cancel := context.WithTimeout(ctx, patient)
	defer cancel()
	_, err := l.c.Client.Events.Publish(ctx, eventTopic, client.NewEvent{Payload: []byte(payload)})
	l.mu.Lock()
	defer l.mu.Unlock()
	if err != nil {
		l.unsure++
		l.failures[err.Error()]++
		return
	}
	l.once = append(l.once, payload)
}

func (l *eventLoad) acknowledged(id string, p client.Published) {
	pos := base.Position{DueMS: p.Position.DueMS, Seq: p.Position.Sequence}
	l.recorder.Published(lincheck.Publish{
		EventID:   lincheck.EventID{Topic: eventTopic, ID: id},
		Partition: base.Partition(p.Partition), Position: pos, Acked: l.recorder.Now(),
	})
	l.mu.Lock()
	defer l.mu.Unlock()
	known, again := l.positions[id]
	if again && (pos != known || !p.Duplicate) {
		l.c.t.Errorf("%s is at %v, and publishing it again made an event at %v", id, known, pos)
	}
	l.positions[id] = pos
	l.published[place{id, pos}] = true
	if p.Duplicate {
		l.repeats++
	}
}

// member receives and acks events until ctx ends. It records acks when Flush says that they are
// committed.
func (l *eventLoad) member(ctx context.Context, name string) error {
	cl := l.c.NewClient(client.Options{})
	sub, err := cl.Events.Subscribe(ctx, client.SubscribeOptions{Topic: eventTopic, Group: l.group})
	if err != nil {
		return fmt.Errorf("member %s: %w", name, err)
	}
	for {
		batch, err := sub.NextBatch(ctx, 200)
		if ctx.Err() != nil {
			closing, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*patient)
			defer cancel()
			return sub.Close(closing)
		}
		if err != nil {
			return fmt.Errorf("member %s: %w", name, err)
		}
		for _, e := range batch {
			l.receive(e)
		}
		if err := sub.Ack(batch...); err != nil {
			return fmt.Errorf("member %s: %w", name, err)
		}
		if len(batch) == 1 { // check from time to time that acks are committed
			flushing, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*patient)
			err := sub.Flush(flushing)
			cancel()
			if err != nil {
				return fmt.Errorf("member %s: flush: %w", name, err)
			}
			l.mu.Lock()
			l.acked[placeOf(batch[0])] = time.Now()
			l.mu.Unlock()
		}
	}
}

func placeOf(e *client.Event) place {
	return place{e.MessageID, base.Position{DueMS: e.Position.DueMS, Seq: e.Position.Sequence}}
}

func (l *eventLoad) receive(e *client.Event) {
	p := placeOf(e)
	if p.id == "" {
		l.total.Add(1)
		l.mu.Lock()
		defer l.mu.Unlock()
		if l.nameless[string(e.Payload)] == nil {
			l.nameless[string(e.Payload)] = make(map[base.Position]bool)
		}
		l.nameless[string(e.Payload)][p.pos] = true
		return
	}
	l.recorder.Delivered(lincheck.Delivery{
		EventID: lincheck.EventID{Topic: eventTopic, ID: e.MessageID}, Group: l.group,
		Partition: base.Partition(e.Partition), Position: p.pos,
		Attempt: int(e.Attempt), AtMS: e.ReceivedAt.UnixMilli(), At: l.recorder.Now(),
	})
	l.total.Add(1)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.delivered[p]++
	// When the ack was committed, the event may have been on its way to another member, but not
	// for long. If it arrives much later, a cursor has moved back.
	if at, ok := l.acked[p]; ok && e.ReceivedAt.Sub(at) > 10*time.Second {
		l.again = append(l.again, fmt.Sprintf("%s at %v, attempt %d, came again %v after its ack was committed",
			p.id, p.pos, e.Attempt, e.ReceivedAt.Sub(at)))
	}
	l.worst = max(l.worst, e.Lateness())
}

// takeWorst returns the highest lateness since its last call.
func (l *eventLoad) takeWorst() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	worst := l.worst
	l.worst = 0
	return worst.Round(time.Millisecond)
}

// missing says how many acknowledged events are not delivered yet.
func (l *eventLoad) missing(context.Context) string {
	l.mu.Lock()
	defer l.mu.Unlock()
	n, example := 0, ""
	for p := range l.published {
		if l.delivered[p] == 0 {
			n, example = n+1, fmt.Sprintf("%s at %v", p.id, p.pos)
		}
	}
	for _, payload := range l.once {
		if len(l.nameless[payload]) == 0 {
			n, example = n+1, payload
		}
	}
	if n == 0 {
		return ""
	}
	return fmt.Sprintf("%d of %d acknowledged events are not delivered, such as %s", n, len(l.published), example)
}

// judge checks the history. Call it when everything is delivered.
func (l *eventLoad) judge(t *testing.T) {
	t.Helper()
	report := lincheck.CheckEvents(l.recorder.Events(), lincheck.EventRules{
		Groups: []lincheck.Group{{Topic: eventTopic, Name: l.group}}, EndMS: time.Now().UnixMilli(),
	})
	for i, v := range report.Violations {
		if i == 20 {
			t.Errorf("and %d more violations", len(report.Violations)-i)
			break
		}
		t.Error(v)
	}
	for _, again := range l.again {
		t.Error(again)
	}
	for _, payload := range l.once {
		if len(l.nameless[payload]) > 1 {
			t.Errorf("%q was published once, and there are %d events", payload, len(l.nameless[payload]))
		}
	}
	repeated := 0
	for _, n := range l.delivered {
		repeated += n - 1
	}
	t.Logf("%d events acknowledged, %d delivered, %d deliveries repeated, %d acks known to be committed; "+
		"%d publishes of unknown outcome or failed, %d recognised as duplicates",
		len(l.published), len(l.delivered), repeated, len(l.acked), l.unsure, l.repeats)
}

// TestEventsUnderKill checks invariants 3 and 5 while it kills the nodes one at a time. The killed
// nodes include a Raft leader, or the head, the middle and the tail of a chain.
func TestEventsUnderKill(t *testing.T) {
	t.Parallel()
	for _, protocol := range []string{"raft", "chain"} {
		t.Run(protocol, func(t *testing.T) {
			t.Parallel()
			killUnderEvents(t, protocol)
		})
	}
}

func killUnderEvents(t *testing.T, protocol string) {
	c := start(t, 3)
	if _, err := c.Client.Events.CreateTopic(poll.Context(t, 20*time.Second), eventTopic,
		client.TopicOptions{IfNotExists: true, Partitions: 6, Protocol: protocol}); err != nil {
		t.Fatal(err)
	}
	l := newEventLoad(c)
	memberCtx, leave := context.WithCancel(t.Context())
	defer leave()
	publishCtx, stop := context.WithCancel(t.Context())
	defer stop()
	members := l.join(memberCtx, 2)
	var publishers sync.WaitGroup
	for i := range 3 {
		publishers.Go(func() {
			l.keepPublishing(publishCtx, i)
		})
	}
	c.delivers(l, 300)
	t.Logf("highest lateness before any kill: %v", l.takeWorst())
	victims := []*localcluster.Node{c.Leader(base.SystemRange)}
	for _, n := range c.Nodes {
		if n != victims[0] {
			victims = append(victims, n)
		}
	}
	for i, n := range victims {
		c.Kill(n, [...]string{"leads the system range", "the second", "the third"}[i])
		c.delivers(l, 600)
		t.Logf("%s events go on firing: highest lateness %v", proctest.Clock(), l.takeWorst())
		c.Restart(n)
		c.Healthy(3)
		c.whole("", eventTopic)
		c.delivers(l, 300)
		l.takeWorst()
	}
	stop()
	publishers.Wait()
	poll.Until(t, 30*time.Second, "every acknowledged event", l.missing)
	leave()
	for err := range members {
		if err != nil {
			t.Error(err)
		}
	}
	l.judge(t)
	l.settled(t)
}

// join starts members of the group and returns when the group exists. The channel receives the
// error of each member and is closed at the end.
func (l *eventLoad) join(ctx context.Context, n int) <-chan error {
	l.c.t.Helper()
	first, err := l.c.Client.Events.Subscribe(poll.Context(l.c.t, 20*time.Second),
		client.SubscribeOptions{Topic: eventTopic, Group: l.group, Prefetch: 1})
	if err != nil {
		l.c.t.Fatal(err)
	}
	if err := first.Close(poll.Context(l.c.t, 20*time.Second)); err != nil {
		l.c.t.Fatal(err)
	}
	ended := make(chan error, n)
	var members sync.WaitGroup
	for i := range n {
		members.Go(func() {
			ended <- l.member(ctx, fmt.Sprint(i+1))
		})
	}
	go func() {
		members.Wait()
		close(ended)
	}()
	return ended
}

// keepPublishing publishes small batches, due now or up to 3 s later, with a delay or a due
// time. Sometimes it publishes one again.
func (l *eventLoad) keepPublishing(ctx context.Context, publisher int) {
	r := rand.New(rand.NewPCG(uint64(publisher), 11))
	for n := 0; ctx.Err() == nil; n++ {
		events := make([]client.NewEvent, 1+r.IntN(5))
		for i := range events {
			events[i] = client.NewEvent{
				MessageID: fmt.Sprintf("p%d-%d-%d", publisher, n, i), Payload: fmt.Appendf(nil, "payload %d", n),
			}
			later := time.Duration(r.IntN(3000)) * time.Millisecond
			switch r.IntN(3) {
			case 0:
				events[i].Delay = later
			case 1:
				events[i].Due = time.Now().Add(later).Truncate(time.Millisecond)
			}
		}
		l.publish(context.WithoutCancel(ctx), events...)
		if n%20 == 0 {
			l.publish(context.WithoutCancel(ctx), events...)
		}
		l.publishNameless(context.WithoutCancel(ctx), fmt.Sprintf("p%d-%d", publisher, n))
		proctest.Pause(ctx, 20*time.Millisecond)
	}
}

// delivers waits for n more deliveries.
func (c *cluster) delivers(l *eventLoad, n int64) {
	c.t.Helper()
	goal := l.total.Load() + n
	poll.Until(c.t, 30*time.Second, fmt.Sprintf("%d more deliveries", n), func(context.Context) string {
		if left := goal - l.total.Load(); left > 0 {
			return fmt.Sprintf("%d are missing", left)
		}
		return ""
	})
}

// settled checks that nothing is left for the group when its members have acked everything. A
// new member gets only an event that is published now.
func (l *eventLoad) settled(t *testing.T) {
	t.Helper()
	ctx := poll.Context(t, 30*time.Second)
	sub, err := l.c.Client.Events.Subscribe(ctx, client.SubscribeOptions{Topic: eventTopic, Group: l.group})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = sub.Close(ctx) }()
	if _, err := l.c.Client.Events.Publish(ctx, eventTopic,
		client.NewEvent{MessageID: "the last", Delay: time.Second}); err != nil {
		t.Fatal(err)
	}
	e, err := sub.Next(ctx)
	if err != nil {
		t.Fatal(err)
	}
	if e.MessageID != "the last" {
		t.Errorf("%s (attempt %d) came to a new member though it was acked before", e.MessageID, e.Attempt)
	}
	if err := sub.Ack(e); err != nil {
		t.Error(err)
	}
}

// TestPendingEventsSurviveRestart restarts all nodes while 10,000 events are pending on disk. It
// either stops the nodes gracefully before the events are due, or kills them while the events fire.
func TestPendingEventsSurviveRestart(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	const (
		events = 10_000
		batch  = 1000
		window = 4 * time.Second
	)
	for _, tc := range []struct {
		name  string
		ahead time.Duration // time from the first publish to the first due time
		stop  func(c *cluster, first time.Time)
	}{
		{"SIGTERM before they are due", 15 * time.Second, func(c *cluster, first time.Time) {
			began := time.Now()
			c.StopAll(poll.Context(c.t, 20*time.Second))
			c.t.Logf("all nodes stopped by SIGTERM in %v, %v before the first event is due",
				time.Since(began).Round(time.Millisecond), time.Until(first).Round(time.Millisecond))
		}},
		{"kill -9 while they fire", 12 * time.Second, func(c *cluster, first time.Time) {
			proctest.Pause(c.t.Context(), time.Until(first.Add(window/2)))
			c.KillAll()
			c.t.Logf("all nodes killed %v after the first event was due", time.Since(first).Round(time.Millisecond))
		}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			c := start(t, 3)
			ctx := poll.Context(t, 60*time.Second)
			if _, err := c.Client.Events.CreateTopic(ctx, eventTopic,
				client.TopicOptions{IfNotExists: true, Partitions: 8}); err != nil {
				t.Fatal(err)
			}
			l := newEventLoad(c)
			memberCtx, leave := context.WithCancel(t.Context())
			defer leave()
			members := l.join(memberCtx, 2)
			began := time.Now()
			first := began.Add(tc.ahead).Truncate(time.Millisecond)
			for n := 0; n < events; n += batch {
				list := make([]client.NewEvent, batch)
				for i := range list {
					due := first.Add(window * time.Duration(n+i) / events).Truncate(time.Millisecond)
					list[i] = client.NewEvent{MessageID: fmt.Sprintf("e%05d", n+i), Due: due}
				}
				l.publish(ctx, list...)
			}
			t.Logf("%d events published in %v", len(l.published), time.Since(began).Round(time.Millisecond))
			if time.Now().After(first) {
				t.Errorf("publishing took longer than %v, so some were due before the end", tc.ahead)
			}
			tc.stop(c, first)
			for _, n := range c.Nodes {
				if n.Running() || n.AcceptsConnections() {
					t.Fatalf("node %d still runs", n.Index)
				}
			}
			began = time.Now()
			if err := c.StartAll(); err != nil {
				t.Fatal(err)
			}
			c.Healthy(3)
			t.Logf("well %v after the restart", time.Since(began).Round(time.Millisecond))
			poll.Until(t, 60*time.Second, "every event", l.missing)
			t.Logf("all delivered %v after the last was due, highest lateness %v",
				time.Since(first.Add(window)).Round(time.Millisecond), l.takeWorst())
			leave()
			for err := range members {
				if err != nil {
					t.Error(err)
				}
			}
			l.judge(t)
			l.settled(t)
		})
	}
}
