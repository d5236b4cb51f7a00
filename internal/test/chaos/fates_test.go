//go:build e2e && linux && amd64

package chaos

import (
	"context"
	"fmt"
	"hash/fnv"
	"sync"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/test/lincheck"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

// fate is what happens to an event besides its delivery. Its message id decides.
type fate int

const (
	ordinary  fate = iota
	cancelled      // 5 %: its publisher takes it back
	moved          // 5 %: its publisher gives it another due time
	nacked         // 5 %: each group refuses it twice
	poison         // 1 %: each group refuses it always, until it is a dead letter
)

func fateOf(id string) fate {
	h := fnv.New32a()
	_, _ = h.Write([]byte(id))
	switch n := h.Sum32() >> 8 % 100; {
	case n < 5:
		return cancelled
	case n < 10:
		return moved
	case n < 15:
		return nacked
	case n < 16:
		return poison
	}
	return ordinary
}

// keyOf returns the ordering key of an event. One in five has none.
func keyOf(id string) []byte {
	h := fnv.New32a()
	_, _ = h.Write([]byte("key of " + id))
	n := h.Sum32() >> 8 % 250
	if n >= 200 {
		return nil
	}
	return fmt.Appendf(nil, "k%d", n)
}

// maxAttempts is how often a group tries an event that always fails.
const maxAttempts = 5

// policy returns that of a group. What fails is soon tried again.
func policy(group int) *almanacv1.GroupPolicy {
	p := &almanacv1.GroupPolicy{BackoffMs: new(int64(100)), MaxAttempts: new(uint32(maxAttempts))}
	if group == ordered {
		p.Mode = almanacv1.GroupMode_GROUP_MODE_ORDERED
	}
	return p
}

// refuses says whether a member nacks this delivery.
func refuses(e *client.Event) bool {
	f := fateOf(e.MessageID)
	return f == poison || f == nacked && e.Failures < 2
}

// change cancels and moves those events whose fate that is.
func (l *eventLoad) change(ctx context.Context, c *client.Client, events []client.NewEvent) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), callTimeout)
	defer cancel()
	var gone []client.EventRef
	var moves sync.WaitGroup
	for _, e := range events {
		switch fateOf(e.MessageID) {
		case cancelled:
			gone = append(gone, client.EventRef{MessageID: e.MessageID, OrderingKey: e.OrderingKey})
		case moved:
			moves.Go(func() { l.move(ctx, c, e) })
		}
	}
	if len(gone) > 0 {
		l.cancel(ctx, c, gone)
	}
	moves.Wait()
}

func (l *eventLoad) cancel(ctx context.Context, c *client.Client, refs []client.EventRef) {
	answers, err := c.Events.Cancel(ctx, l.topic, refs...)
	if err != nil {
		_ = l.because("cancel", err)
	}
	for i, ref := range refs {
		late := true
		if err == nil {
			switch answers[i].Answer {
			case client.AnswerCancelled, client.AnswerWithdrawn:
				late = false
			case client.AnswerNotFound:
				l.blame("%s was published, and its cancel did not find it", ref.MessageID)
			}
		}
		l.recorder.Cancelled(lincheck.Cancel{
			EventID: lincheck.EventID{Topic: l.topic, ID: ref.MessageID}, MaybeDelivered: late,
		})
		l.mu.Lock()
		delete(l.published, ref.MessageID)
		l.changed[cancelled]++
		l.mu.Unlock()
	}
}

// move gives an event a due time 2 s later.
func (l *eventLoad) move(ctx context.Context, c *client.Client, e client.NewEvent) {
	id, due := lincheck.EventID{Topic: l.topic, ID: e.MessageID}, time.Now()
	if e.Due.After(due) {
		due = e.Due
	}
	due = due.Add(2 * time.Second).Truncate(time.Millisecond)
	answer, err := c.Events.Reschedule(ctx, l.topic,
		client.EventRef{MessageID: e.MessageID, OrderingKey: e.OrderingKey}, client.NewEvent{Due: due})
	switch {
	case err != nil:
		_ = l.because("move", err)
		if !proctest.DefinitelyFailed(err) {
			l.recorder.Attempted(lincheck.Attempt{EventID: id, DueMS: due.UnixMilli()})
		}
	case answer.Answer == client.AnswerMoved:
		l.recorder.Published(lincheck.Publish{
			EventID: id, Partition: base.Partition(answer.Partition), Acked: l.recorder.Now(),
			Position: base.Position{DueMS: answer.Position.DueMS, Seq: answer.Position.Sequence},
		})
	case answer.Answer != client.AnswerAlreadyDue:
		l.blame("%s was published, and its move was answered %s", id.ID, answer.Answer)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.changed[moved]++
}

// schedule publishes n events in advance, which fall due evenly over a time. It cancels and moves
// half of those that it should at once. The others are left for changeLater.
func (l *eventLoad) schedule(t *testing.T, c *client.Client, n int, from time.Time, over time.Duration) {
	t.Helper()
	l.from, l.until = from, from.Add(over)
	began := time.Now()
	chunk := n/100 + 1
	for first := 0; first < n; first += chunk {
		events := make([]client.NewEvent, min(chunk, n-first))
		for i := range events {
			events[i] = newEvent(fmt.Sprintf("ahead-%d", first+i))
			events[i].Due = from.Add(over * time.Duration(first+i) / time.Duration(n)).Truncate(time.Millisecond)
		}
		done := l.send(t.Context(), c, events, time.Minute)
		if len(done) < len(events) {
			t.Fatalf("without any fault %d of %d events were published: %v", len(done), len(events), l)
		}
		if first/chunk%2 == 0 {
			l.change(t.Context(), c, events)
		} else {
			l.later = append(l.later, events)
		}
	}
	t.Logf("%s      %d events of %s, due over %v from %s, published in %v",
		proctest.Clock(), n, l.topic, over, from.Format("15:04:05"),
		time.Since(began).Round(time.Millisecond))
}

// stillPending checks that all events which were published in advance, and not cancelled, are still
// to come.
func (l *eventLoad) stillPending(t *testing.T, c *client.Client) {
	t.Helper()
	l.mu.Lock()
	want := len(l.published)
	l.mu.Unlock()
	got, err := c.Events.Count(poll.Context(t, 20*time.Second), l.topic, client.EventFilter{},
		client.CountOptions{Exact: true})
	switch {
	case err != nil:
		t.Fatal(err)
	case time.Now().After(l.from):
		t.Logf("the restarts took so long that events of %s have fallen due meanwhile", l.topic)
	case int(got[0].Events) != want:
		t.Errorf("%d events of %s are pending, want %d", got[0].Events, l.topic, want)
	default:
		t.Logf("%s      all %d events of %s are pending after both restarts", proctest.Clock(), want, l.topic)
	}
}

// changeLater cancels and moves events when they are about to fall due.
func (l *eventLoad) changeLater(ctx context.Context, c *client.Client) {
	for _, events := range l.later {
		if !proctest.Pause(ctx, time.Until(events[len(events)/2].Due)) {
			return
		}
		l.change(ctx, c, events)
	}
}

func (l *eventLoad) blame(format string, args ...any) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.wrong = append(l.wrong, fmt.Sprintf(format, args...))
}

// buried reads the dead letters, and says which poisonous events are not among them.
func (l *eventLoad) buried(ctx context.Context, c *client.Client) string {
	found := make(map[string][]int) // by message id, for each group
	for g, name := range groups {
		for d, err := range c.DeadLetters.List(ctx, &almanacv1.DeadLetterSelection{Topic: l.topic, Group: name}, 0) {
			if err != nil {
				return err.Error()
			}
			id := d.GetEvent().GetMessageId()
			if found[id] == nil {
				found[id] = make([]int, len(groups))
			}
			found[id][g]++
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.dead = found
	for id := range l.published {
		if fateOf(id) != poison {
			continue
		}
		for g := range groups {
			if found[id] == nil || found[id][g] == 0 {
				return fmt.Sprintf("%s is not among the dead letters of %s", id, groups[g])
			}
		}
	}
	return ""
}

// judgeDead returns what is wrong with the dead letters. mu is held.
func (l *eventLoad) judgeDead() (wrong []string) {
	for id, counts := range l.dead {
		for g, n := range counts {
			if n > 1 || n == 1 && fateOf(id) != poison {
				wrong = append(wrong, fmt.Sprintf("%s is %d times in the dead letters of %s; refused always: %v",
					id, n, groups[g], fateOf(id) == poison))
			}
		}
	}
	return wrong
}
