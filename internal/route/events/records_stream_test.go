package events_test

import (
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// awaiting is a topic with pending jobs. Its gateway has no replica of it, so all reads and
// watches cross the network.
type awaiting struct {
	*world
	topic   *catalogue.Topic
	desc    base.RangeDescriptor
	gateway *events.Gateway
	query   events.RecordQuery
	memory  *admission.Pool
	named   atomic.Int64 // the jobs in the gateway's requests

	ended    chan int // the indexes that the stream has sent; closed at its end
	err      error
	messages atomic.Int64
}

func newAwaiting(t *testing.T, w *world, jobs int) *awaiting {
	w.well()
	a := &awaiting{world: w, memory: admission.NewPool(1 << 20), ended: make(chan int, jobs)}
	a.topic = w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 1}).Topic
	w.well()
	a.query = events.RecordQuery{Topic: "t", Group: "g", OnlyEnded: true, Wait: time.Minute}
	batch := events.Batch{Topic: "t"}
	for i := range jobs {
		id := fmt.Sprint(i)
		batch.Events = append(batch.Events, timeline.NewEvent{MessageID: id, DelayMS: time.Hour.Milliseconds()})
		a.query.Events = append(a.query.Events, events.Ref{Ref: timeline.Ref{MessageID: id}})
	}
	must(failed(w.at(1).events.Publish(t.Context(), batch)))
	var err error
	a.desc, err = w.at(1).router.RangeAt(t.Context(), events.PartitionsSpan(a.topic.ID, 0, 1).Start)
	must(err)
	for _, n := range w.nodes {
		if _, ok := a.desc.ReplicaOn(n.id); !ok {
			a.gateway = w.at(n.id).events
		}
	}
	w.lose(func(_, _ base.NodeID, m *wire.Message) bool {
		if m.Call != nil {
			a.named.Add(int64(jobsIn(m.Call)))
		}
		return false
	})
	return a
}

func jobsIn(c *wire.Call) int {
	switch c.Method {
	case wire.MethodWatchJobs:
		var watch wire.WatchJobs
		must(watch.Decode(c.Body))
		return len(watch.Jobs)
	case wire.MethodEventRead:
		var read wire.EventRead
		must(read.Decode(c.Body))
		if read.Records != nil {
			return len(read.Records.Jobs)
		}
	}
	return 0
}

func (a *awaiting) createGroup() {
	as := events.NewGroup{Start: timeline.Start{Rule: timeline.StartEarliest}}
	_, _, err := a.gateway.EnsureGroup(a.t.Context(), a.topic, "g", as)
	must(err)
}

// stream starts the stream, and lets it become idle.
func (a *awaiting) stream() {
	send := func(found events.Records) error {
		a.messages.Add(1)
		for _, r := range found.List {
			if a.memory.Used() < int64(r.Weight()) {
				a.t.Errorf("only %d bytes are reserved while job %d is sent", a.memory.Used(), r.Index)
			}
			a.ended <- r.Index
		}
		return nil
	}
	go func() {
		defer close(a.ended)
		a.err = a.gateway.StreamEndedJobs(a.t.Context(), &a.query, &admission.MemoryLimiter{Bytes: a.memory}, send)
	}()
	time.Sleep(500 * time.Millisecond)
}

// cancel ends a job, which the stream must then send within the limit.
func (a *awaiting) cancel(job int, limit time.Duration) {
	a.t.Helper()
	_, err := a.gateway.Cancel(a.t.Context(), base.RequestID{}, "t", a.query.Events[job:job+1])
	must(err)
	began := time.Now()
	got, open := <-a.ended
	if !open {
		a.t.Fatalf("the stream has ended before job %d: %v", job, a.err)
	}
	if got != job || time.Since(began) > limit {
		a.t.Fatalf("job %d came after %v, want job %d within %v", got, time.Since(began), job, limit)
	}
}

// wait returns the stream's error.
func (a *awaiting) wait() error {
	for job := range a.ended {
		a.t.Errorf("the stream has also sent job %d", job)
	}
	return a.err
}

func TestStreamEndedJobsDoesConstantWorkPerResult(t *testing.T) {
	inWorld(t, 4, 1, func(t *testing.T, w *world) {
		const jobs = 300
		a := newAwaiting(t, w, jobs)
		a.createGroup()
		a.stream()
		if used := a.memory.Used(); used != 0 {
			t.Errorf("the idle stream holds %d bytes", used)
		}
		for job := range jobs {
			a.cancel(job, 100*time.Millisecond)
		}
		must(a.wait())
		// Each job is read, watched, and read again. A request may also be redirected.
		if named := a.named.Load(); named > 5*jobs || a.memory.Used() != 0 {
			t.Errorf("the requests named %d jobs for %d results, and %d bytes remain", named, jobs, a.memory.Used())
		}
	})
}

func TestStreamEndedJobsFollowsMovedJobAndNewLeader(t *testing.T) {
	inWorld(t, 4, 1, func(t *testing.T, w *world) {
		a := newAwaiting(t, w, 2)
		a.createGroup()
		a.stream()
		moved := timeline.NewEvent{MessageID: "0", DelayMS: time.Minute.Milliseconds(), Replace: true}
		must(failed(a.gateway.Publish(t.Context(), events.Batch{Topic: "t", Events: []timeline.NewEvent{moved}})))
		a.cancel(0, 3*time.Second)
		w.nodes[w.leader(a.desc.Range)-1].kill()
		time.Sleep(6 * time.Second)
		a.cancel(1, 100*time.Millisecond)
		must(a.wait())
	})
}

func TestStreamEndedJobsOutlastsAWatchThatTimesOut(t *testing.T) {
	inWorld(t, 4, 1, func(t *testing.T, w *world) {
		a := newAwaiting(t, w, 1)
		a.createGroup()
		a.stream()
		w.lose(func(_, _ base.NodeID, m *wire.Message) bool {
			return m.Call != nil && m.Call.Method == wire.MethodWatchJobs
		})
		time.Sleep(10 * time.Second)
		a.cancel(0, 6*time.Second)
		must(a.wait())
	})
}

func TestStreamEndedJobsKeepsAliveOnlyWhileTheClusterResponds(t *testing.T) {
	inWorld(t, 4, 1, func(t *testing.T, w *world) {
		a := newAwaiting(t, w, 2)
		wantMessages := func(want bool, when string) {
			a.messages.Store(0)
			time.Sleep(3500 * time.Millisecond)
			if n := a.messages.Load(); (n > 0) != want || n > 4 {
				t.Errorf("the stream sent %d messages %s", n, when)
			}
		}
		a.stream()
		wantMessages(true, "without a group")
		a.createGroup()
		time.Sleep(time.Second)
		wantMessages(true, "while idle")
		w.lose(func(_, to base.NodeID, _ *wire.Message) bool { return to == a.gateway.Node() })
		time.Sleep(100 * time.Millisecond)
		wantMessages(false, "while cut off")
		if err := a.wait(); fault.KindOf(err) != fault.Deadline {
			t.Errorf("the stream ended with %v", err)
		}
	})
}

func TestStreamEndedJobsEndsWithItsWait(t *testing.T) {
	inWorld(t, 4, 1, func(t *testing.T, w *world) {
		a := newAwaiting(t, w, 2)
		a.query.Wait = 3 * time.Second
		a.createGroup()
		began := time.Now()
		a.stream()
		if err := a.wait(); err != nil || time.Since(began) != a.query.Wait {
			t.Errorf("the stream ended after %v with %v", time.Since(began), err)
		}
	})
}

// cancelWithoutMemory ends the first job while other requests hold all memory.
func (a *awaiting) cancelWithoutMemory() (release func()) {
	all := int(a.memory.Limit())
	if !a.memory.Take(all) {
		a.t.Fatal("the idle stream holds memory")
	}
	_, err := a.gateway.Cancel(a.t.Context(), base.RequestID{}, "t", a.query.Events[:1])
	must(err)
	return func() { a.memory.Put(all) }
}

func TestStreamEndedJobsOutlastsARefusedPage(t *testing.T) {
	inWorld(t, 4, 1, func(t *testing.T, w *world) {
		const jobs = 100
		a := newAwaiting(t, w, jobs)
		a.query.Wait = 15 * time.Second
		a.createGroup()
		a.stream()
		a.named.Store(0)
		release := a.cancelWithoutMemory()
		time.Sleep(9 * time.Second)
		if len(a.ended) > 0 || a.messages.Load() < 3 || a.named.Load() >= jobs {
			t.Errorf("without memory, the stream sent %d jobs in %d messages, and read %d",
				len(a.ended), a.messages.Load(), a.named.Load())
		}
		release()
		if _, open := <-a.ended; !open {
			t.Fatalf("the stream has ended: %v", a.err)
		}
		// The stream now opens a new watch. Only its periodic read would find a cancel before that.
		time.Sleep(500 * time.Millisecond)
		a.cancel(1, time.Second)
		if err := a.wait(); err != nil || a.memory.Used() != 0 {
			t.Errorf("the stream ended with %v, and %d bytes remain", err, a.memory.Used())
		}
	})
}

func TestStreamEndedJobsIsBusyOnlyIfItNeverReadItsJobs(t *testing.T) {
	inWorld(t, 4, 1, func(t *testing.T, w *world) {
		a := newAwaiting(t, w, 2)
		a.query.Wait = 3 * time.Second
		a.createGroup()
		a.stream()
		a.cancelWithoutMemory()
		if err := a.wait(); err != nil {
			t.Errorf("the stream that had read its jobs ended with %v", err)
		}
		a.ended = make(chan int, 2)
		a.stream()
		if err := a.wait(); fault.KindOf(err) != fault.Busy {
			t.Errorf("the stream that could not read its jobs ended with %v", err)
		}
	})
}
