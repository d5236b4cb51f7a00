//go:build e2e && linux && amd64

package chaos

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/test/lincheck"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

// These are the groups of a topic. Each has a bit in the record of who has got an event.
var groups = []string{"billing", "mail"}

// ordered is the group in ordered mode.
const ordered = 1

// maxClockOffset is the default of the nodes. Events may seem early by this much.
const maxClockOffset = 500 * time.Millisecond

// eventLoad has publishers, and members of each group that leave and join again. It records
// everything. Each message id is published once.
type eventLoad struct {
	topic     string
	recorder  *lincheck.Recorder
	delivered atomic.Int64
	killed    atomic.Int64 // members that died

	// tamper, if set, sees each event first and decides whether it is recorded. unacked, if
	// set, decides which acks are not sent. Tests use them for lies that the checks must find.
	tamper  func(*client.Event) bool
	unacked bool

	from, until time.Time           // when the events fall due that were published in advance
	later       [][]client.NewEvent // those of them that changeLater changes

	mu               sync.Mutex
	published        map[string]bool // acknowledged
	got              map[string]int  // bit set of the groups that received it and did not refuse it, or always do
	changed          map[fate]int    // how many were cancelled or moved
	dead             map[string][]int
	next             string        // an event that some group had not received
	earliest, latest time.Duration // of deliveries
	unsure, refused  int           // publishes
	reasons          map[string]int
	wrong            []string // answers that are wrong without looking at others
}

func newEventLoad(t *testing.T, c *client.Client, topic string) *eventLoad {
	t.Helper()
	if _, err := c.Events.CreateTopic(poll.Context(t, 20*time.Second), topic,
		client.TopicOptions{IfNotExists: true, Partitions: 6, Protocol: *proctest.Protocol}); err != nil {
		t.Fatal(err)
	}
	l := &eventLoad{
		topic: topic, recorder: lincheck.NewRecorder(nil), earliest: time.Hour,
		published: make(map[string]bool), got: make(map[string]int), reasons: make(map[string]int),
		changed: make(map[fate]int),
	}
	for g, name := range groups { // each group must get the events that fall due after its creation
		r := &almanacv1.GroupsCreateRequest{Topic: topic, Group: name, Policy: policy(g)}
		// placement may move a leader meanwhile
		poll.Until(t, 20*time.Second, "group "+name, func(ctx context.Context) string {
			if _, err := c.Groups.Create(ctx, r); err != nil && client.ReasonOf(err) != client.ReasonAlreadyExists {
				return err.Error()
			}
			return ""
		})
	}
	return l
}

// publish publishes small batches until ctx ends. The events are due now or up to 3 s later.
func (l *eventLoad) publish(ctx context.Context, c *client.Client, publisher int) {
	r := rand.New(rand.NewPCG(*seed, uint64(1000+publisher)))
	for n := 0; ctx.Err() == nil; n++ {
		events := make([]client.NewEvent, 1+r.IntN(5))
		for i := range events {
			events[i] = newEvent(fmt.Sprintf("%d-%d-%d", publisher, n, i))
			later := time.Duration(r.IntN(3000)) * time.Millisecond
			switch r.IntN(3) {
			case 0:
				events[i].Delay = later
			case 1:
				events[i].Due = time.Now().Add(later).Truncate(time.Millisecond)
			}
		}
		l.change(ctx, c, l.send(ctx, c, events, callTimeout))
		proctest.Pause(ctx, 50*time.Millisecond)
	}
}

// newEvent returns an event with the ordering key that belongs to its message id.
func newEvent(id string) client.NewEvent {
	return client.NewEvent{MessageID: id, OrderingKey: keyOf(id), Payload: []byte("payload")}
}

// send publishes events, and returns those that were acknowledged within the limit.
func (l *eventLoad) send(
	ctx context.Context, c *client.Client, events []client.NewEvent, limit time.Duration,
) (done []client.NewEvent) {
	call, cancel := context.WithTimeout(context.WithoutCancel(ctx), limit)
	defer cancel()
	asked := time.Now()
	results, err := c.Events.Publish(call, l.topic, events...)
	for i, e := range events {
		switch {
		case i >= len(results):
			l.failedPublish(e, asked, err)
		case results[i].Err != nil:
			l.failedPublish(e, asked, results[i].Err)
		default:
			l.outcome(e, results[i])
			done = append(done, e)
		}
	}
	return done
}

func (l *eventLoad) outcome(e client.NewEvent, p client.Published) {
	l.recorder.Published(lincheck.Publish{
		EventID: lincheck.EventID{Topic: l.topic, ID: e.MessageID}, Partition: base.Partition(p.Partition),
		Position: base.Position{DueMS: p.Position.DueMS, Seq: p.Position.Sequence}, Acked: l.recorder.Now(),
	})
	l.mu.Lock()
	defer l.mu.Unlock()
	l.published[e.MessageID] = true
	if !e.Due.IsZero() && p.Position.DueMS < e.Due.UnixMilli() {
		l.wrong = append(l.wrong, fmt.Sprintf("%s was asked for %d and is due %d",
			e.MessageID, e.Due.UnixMilli(), p.Position.DueMS))
	}
}

// failedPublish records a publish that failed or whose outcome is unknown.
func (l *eventLoad) failedPublish(e client.NewEvent, asked time.Time, err error) {
	refused := proctest.DefinitelyFailed(err)
	if !refused {
		due := asked.Add(e.Delay)
		if !e.Due.IsZero() {
			due = e.Due
		}
		l.recorder.Attempted(lincheck.Attempt{
			EventID: lincheck.EventID{Topic: l.topic, ID: e.MessageID}, DueMS: due.UnixMilli(),
		})
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.reasons["publish: "+reason(err)]++
	if refused {
		l.refused++
	} else {
		l.unsure++
	}
}

// member joins a group, receives and settles events for some seconds, leaves or dies, and starts
// again, until ctx ends.
func (l *eventLoad) member(ctx context.Context, endpoints []string, group, number int) {
	r := rand.New(rand.NewPCG(*seed, uint64(2000+10*group+number)))
	for ctx.Err() == nil {
		if err := l.membership(ctx, endpoints, group, time.Duration(2000+r.IntN(4000))*time.Millisecond,
			r.IntN(2) == 0); err != nil {
			proctest.Pause(ctx, 100*time.Millisecond)
		}
	}
}

// membership returns an error if it could not join. A member that dies says nothing: its
// connections break.
func (l *eventLoad) membership(
	ctx context.Context, endpoints []string, group int, stay time.Duration, dies bool,
) error {
	c, err := client.Open(ctx, client.Options{Endpoints: endpoints})
	if err != nil {
		return l.because("open", err)
	}
	defer c.Close()
	joined := l.recorder.Now()
	joining, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	s, err := c.Events.Subscribe(joining, client.SubscribeOptions{Topic: l.topic, Group: groups[group], Prefetch: 200})
	if err != nil {
		return l.because("join", err)
	}
	var acked []*client.Event // sent, but perhaps not committed
	staying, cancel := context.WithTimeout(ctx, stay)
	defer cancel()
	for {
		batch, err := s.NextBatch(staying, 100)
		if err == nil {
			for _, e := range batch {
				l.receive(e, group, joined)
			}
			acked = append(acked, l.settle(s, group, batch)...)
		} else if staying.Err() == nil {
			_ = l.because("receive", err)
		}
		if err != nil {
			break
		}
		if len(acked) >= 500 && l.confirm(s.Flush, callTimeout, group, acked) {
			acked = nil
		}
	}
	farewell := 10 * time.Second
	if dies {
		_ = c.Close()
		l.killed.Add(1)
		farewell = 0
	}
	l.confirm(s.Close, farewell, group, acked)
	return nil
}

// settle nacks and acks events, and returns those that it acked.
func (l *eventLoad) settle(s *client.Subscription, group int, batch []*client.Event) (acked []*client.Event) {
	var refused, givenUp []*client.Event
	for _, e := range batch {
		done := false
		switch {
		case !refuses(e):
			acked = append(acked, e)
			done = !l.unacked
		case group == ordered && e.Failures+1 >= maxAttempts:
			givenUp = append(givenUp, e) // Its dead letter would otherwise block its key.
			done = true
		default:
			refused = append(refused, e)
		}
		if group == ordered && done {
			l.recorder.Settling(lincheck.Settling{EventID: l.id(e), Group: groups[group], At: l.recorder.Now()})
		}
	}
	if err := s.Nack(client.NackOptions{Error: "chaos"}, refused...); err != nil {
		_ = l.because("nack", err)
	}
	if err := s.Nack(client.NackOptions{Error: "chaos", GiveUp: true}, givenUp...); err != nil {
		_ = l.because("nack", err)
	}
	if l.unacked {
		return acked
	}
	if err := s.Ack(acked...); err != nil {
		_ = l.because("ack", err)
		return nil
	}
	return acked
}

// confirm waits until all acks so far are committed, and records them. It records none of the
// ordered group: there an ack may have come too late, and then the event comes again.
func (l *eventLoad) confirm(
	wait func(context.Context) error, limit time.Duration, group int, acked []*client.Event,
) bool {
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	if err := wait(ctx); err != nil {
		_ = l.because("ack", err)
		return false
	}
	for _, e := range acked {
		if group != ordered {
			l.recorder.Acked(lincheck.Ack{EventID: l.id(e), Group: groups[group], At: l.recorder.Now()})
		}
	}
	return true
}

func (l *eventLoad) id(e *client.Event) lincheck.EventID {
	return lincheck.EventID{Topic: l.topic, ID: e.MessageID}
}

// because counts a failure, and returns it.
func (l *eventLoad) because(what string, err error) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.reasons[what+": "+reason(err)]++
	return err
}

func (l *eventLoad) receive(e *client.Event, group int, joined time.Duration) {
	if l.tamper != nil && !l.tamper(e) {
		return
	}
	l.recorder.Delivered(lincheck.Delivery{
		EventID: l.id(e), Key: string(e.OrderingKey), Group: groups[group], Partition: base.Partition(e.Partition),
		Position: base.Position{DueMS: e.Position.DueMS, Seq: e.Position.Sequence}, Attempt: int(e.Attempt),
		AtMS: e.ReceivedAt.UnixMilli(), At: l.recorder.Now(), Joined: joined,
	})
	l.delivered.Add(1)
	l.mu.Lock()
	defer l.mu.Unlock()
	if !refuses(e) || fateOf(e.MessageID) == poison {
		l.got[e.MessageID] |= 1 << group
	}
	l.earliest, l.latest = min(l.earliest, e.Lateness()), max(l.latest, e.Lateness())
}

// owed says which acknowledged event some group has not received yet. It looks at all of them only
// when the one that it named last has come.
func (l *eventLoad) owed(context.Context) string {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.owes(l.next) {
		return l.next + " is not delivered to each group"
	}
	for id := range l.published {
		if l.owes(id) {
			l.next = id
			return id + " is not delivered to each group"
		}
	}
	return ""
}

func (l *eventLoad) owes(id string) bool { return l.published[id] && l.got[id] != 1<<len(groups)-1 }

// finish waits until each group has got everything, and all poisonous events are dead letters.
func (l *eventLoad) finish(t *testing.T, c *client.Client) {
	t.Helper()
	poll.Until(t, time.Minute+time.Duration(*scheduled)*time.Millisecond,
		"every acknowledged event of "+l.topic, l.owed)
	poll.Until(t, time.Minute, "the dead letters of "+l.topic, func(ctx context.Context) string {
		return l.buried(ctx, c)
	})
}

// judge returns what is wrong with the history. Call it when all published events had enough
// time to be delivered.
func (l *eventLoad) judge() (lincheck.EventReport, []string) {
	rules := lincheck.EventRules{EndMS: time.Now().UnixMilli(), EarlyMS: maxClockOffset.Milliseconds()}
	for g, name := range groups {
		rules.Groups = append(rules.Groups, lincheck.Group{Topic: l.topic, Name: name, Ordered: g == ordered})
	}
	report := lincheck.CheckEvents(l.recorder.Events(), rules)
	l.mu.Lock()
	wrong := append(slices.Clone(l.wrong), l.judgeDead()...)
	l.mu.Unlock()
	for _, v := range report.Violations {
		wrong = append(wrong, v.String())
	}
	return report, wrong
}

func (l *eventLoad) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return fmt.Sprintf("%d events acknowledged and not cancelled, %d cancelled, %d moved, %d dead letters, %d "+
		"publishes of unknown outcome, %d refused; %d deliveries, lateness %v to %v; %d members died; failures: %s",
		len(l.published), l.changed[cancelled], l.changed[moved], len(l.dead), l.unsure, l.refused, l.delivered.Load(),
		l.earliest.Round(time.Millisecond), l.latest.Round(time.Millisecond),
		l.killed.Load(), mostFrequent(l.reasons))
}
