package events_test

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// family adds parents to the pending jobs of an awaiting, which are their children.
type family struct {
	*awaiting
	group   base.GroupID
	limiter *admission.MemoryLimiter
}

func inFamily(t *testing.T, children int, test func(f *family)) {
	inWorld(t, 4, 1, func(t *testing.T, w *world) {
		a := newAwaiting(t, w, children)
		as := events.NewGroup{Start: timeline.Start{Rule: timeline.StartEarliest}}
		group, _, err := a.gateway.EnsureGroup(t.Context(), a.topic, "g", as)
		must(err)
		test(&family{a, group.ID, &admission.MemoryLimiter{Bytes: a.memory}})
	})
}

// parent is a workflow whose worker the test plays.
type parent struct {
	*family
	position base.Position
	attempt  uint32
	interval time.Duration // between its polls
}

func (f *family) newParent() *parent {
	headers := []timeline.Header{{Name: "task", Value: []byte("almanac.workflow/parent")}}
	batch := events.Batch{Topic: "t", Events: []timeline.NewEvent{{Headers: headers}}}
	results, err := f.gateway.Publish(f.t.Context(), batch)
	must(err)
	return &parent{family: f, position: results[0].Position, interval: time.Minute}
}

func (p *parent) read() (timeline.JobStatus, int64) {
	ref := events.Ref{Ref: timeline.Ref{Position: p.position}}
	q := &events.RecordQuery{Topic: "t", Group: "g", Events: []events.Ref{ref}, ExactTime: true}
	found, err := p.gateway.ReadRecords(p.t.Context(), q)
	must(err)
	return found.List[0].Status, found.NowMS
}

// suspend suspends the parent until its next poll. Each call lists the indexes of its children.
func (p *parent) suspend(calls ...[]int) {
	_, nowMS := p.read()
	p.attempt++
	w := &events.RecordWrite{RecordWrite: timeline.RecordWrite{
		Partition: base.PartitionID{Topic: p.topic.ID}, Action: timeline.ActionSuspendWorkflow,
		Event: timeline.Ref{Position: p.position}, Group: p.group, Attempt: p.attempt,
		Suspension: timeline.Suspension{UntilMS: nowMS + p.interval.Milliseconds()},
	}}
	p.gateway.WriteRecords(p.t.Context(), []*events.RecordWrite{w})
	if w.Err != nil || w.Outcome != timeline.Retrying {
		p.t.Fatalf("the suspension has the outcome %d, %v", w.Outcome, w.Err)
	}
	var awaited []events.Children
	for _, call := range calls {
		children := events.Children{Topic: "t", Group: "g"}
		for _, i := range call {
			children.Events = append(children.Events, p.query.Events[i])
		}
		awaited = append(awaited, children)
	}
	p.gateway.WakeAfterChildren(&w.RecordWrite, awaited, p.limiter)
}

func (p *parent) want(status timeline.JobStatus) {
	p.t.Helper()
	if got, _ := p.read(); got != status {
		p.t.Fatalf("the parent has the status %d, want %d", got, status)
	}
}

// end cancels a child, and lets the time pass in which its parent must wake.
func (f *family) end(child int) {
	_, err := f.gateway.Cancel(f.t.Context(), base.RequestID{}, "t", f.query.Events[child:child+1])
	must(err)
	time.Sleep(100 * time.Millisecond)
}

func (f *family) wantNoWaits() {
	f.t.Helper()
	if used := f.memory.Used(); used != 0 {
		f.t.Errorf("waits still hold %d bytes", used)
	}
}

func TestWakeFollowsTheLastChildOfAnyCall(t *testing.T) {
	inFamily(t, 4, func(f *family) {
		p := f.newParent()
		p.suspend([]int{0}, []int{1, 2, 3})
		f.end(3)
		f.end(1)
		time.Sleep(31 * time.Second)
		p.want(timeline.StatusSnoozed)
		f.end(2)
		p.want(timeline.StatusReady)
		f.wantNoWaits()
	})
}

func TestWakeIsNotLostIfTheChildrenEndBeforeTheSuspension(t *testing.T) {
	inFamily(t, 1, func(f *family) {
		p := f.newParent()
		f.end(0)
		p.suspend([]int{0})
		time.Sleep(100 * time.Millisecond)
		p.want(timeline.StatusReady)
	})
}

func TestWakeSurvivesTheLossOfTheLeader(t *testing.T) {
	inFamily(t, 1, func(f *family) {
		p := f.newParent()
		p.suspend([]int{0})
		time.Sleep(time.Second)
		f.nodes[f.leader(f.desc.Range)-1].kill()
		time.Sleep(6 * time.Second)
		f.end(0)
		p.want(timeline.StatusReady)
	})
}

func TestWakeSurvivesAnOutageOfTheChildsRange(t *testing.T) {
	inFamily(t, 1, func(f *family) {
		p := f.newParent()
		p.suspend([]int{0})
		time.Sleep(time.Second)
		for _, r := range f.desc.Replicas {
			f.nodes[r.Node-1].kill()
		}
		time.Sleep(20 * time.Second)
		for _, n := range f.nodes {
			n.start()
		}
		time.Sleep(15 * time.Second)
		f.end(0)
		p.want(timeline.StatusReady)
	})
}

func TestWakeWaitEndsWithItsSuspensionItsTopicOrItsGateway(t *testing.T) {
	for name, end := range map[string]func(*family){
		"suspension": func(*family) { time.Sleep(61 * time.Second) },
		"topic": func(f *family) {
			must(f.gateway.DeleteTopic(f.t.Context(), "t"))
			time.Sleep(10 * time.Second)
		},
		"gateway": func(f *family) { f.gateway.Close() },
	} {
		t.Run(name, func(t *testing.T) {
			inFamily(t, 1, func(f *family) {
				f.newParent().suspend([]int{0})
				time.Sleep(time.Second)
				end(f)
				f.wantNoWaits()
			})
		})
	}
}

func TestWakeWaitReplacesThatOfThePreviousSuspension(t *testing.T) {
	inFamily(t, 2, func(f *family) {
		p := f.newParent()
		p.suspend([]int{0})
		time.Sleep(time.Second)
		one := f.memory.Used()
		p.suspend([]int{1})
		time.Sleep(time.Second)
		if used := f.memory.Used(); used != one {
			t.Errorf("the parent's waits hold %d bytes, want %d", used, one)
		}
		f.end(1)
		p.want(timeline.StatusReady)
	})
}

func TestWakeWaitsAreBoundedAndLongOnesLeaveMemoryToShortOnes(t *testing.T) {
	inFamily(t, 1, func(f *family) {
		suspendMany := func(interval time.Duration) (parents []*parent) {
			for range 20 {
				p := f.newParent()
				p.interval = interval
				p.suspend([]int{0})
				parents = append(parents, p)
			}
			return parents
		}
		long := suspendMany(time.Minute)
		short := suspendMany(20 * time.Second)
		time.Sleep(time.Second)
		if used := f.memory.Used(); used > f.memory.Limit()/5 {
			t.Errorf("the waits hold %d of %d bytes", used, f.memory.Limit())
		}
		f.end(0)
		for _, parents := range [][]*parent{long, short} {
			parents[0].want(timeline.StatusReady)
			parents[19].want(timeline.StatusSnoozed)
		}
		f.wantNoWaits()
	})
}
