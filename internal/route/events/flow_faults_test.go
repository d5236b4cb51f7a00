package events_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/mutation"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// This part of the flow suite runs Go workers against five whole nodes, and injects a fault that
// lasts. A victim on node 1 holds long jobs, and a rival on node 5 has free slots.

const (
	outagePartitions = 6
	outageDeadline   = 18 * time.Second
	longJob          = 2 * outageDeadline
)

// outage is one run.
type outage struct {
	*world
	plan   *rand.Rand
	topic  base.TopicID
	victim link
	// These fields describe the fault.
	payloadBytes int
	dead         [outagePartitions]bool // the partition has no quorum on the side of node 5
	victimIsGone bool                   // its jobs must go to the rival
	noRival      bool                   // the victim must also run the later jobs
	transit      time.Duration          // how long the later jobs may need to reach the victim

	mu       sync.Mutex
	running  map[string]context.Context // by ordering key
	started  map[string]int             // by message ID
	finished map[string]bool
	problems []string
}

var outageFaults = map[string]func(o *outage){
	"slow link": func(o *outage) {
		rate := 100_000 + o.plan.IntN(50_000)
		o.victim.bytesPerSecond.Store(int64(rate))
		o.payloadBytes, o.noRival = 4*rate, true
	},
	"transit longer than the deadline": (*outage).startLongTransit,
	"node isolated during a transit": func(o *outage) {
		o.startLongTransit()
		<-time.After(time.Second)
		o.partition(1)
	},
	"slow commits": func(o *outage) {
		o.syncDelay.Store(int64(time.Duration(300+o.plan.IntN(400)) * time.Millisecond))
	},
	"isolated node": func(o *outage) {
		o.partition(1)
		o.noRival = o.plan.IntN(2) == 0
	},
	"two isolated nodes": func(o *outage) {
		o.partition(2)
		o.noRival = o.plan.IntN(2) == 0
	},
	"silent nodes": func(o *outage) { o.victim.cutUpTo.Store(1 + o.plan.Int64N(2)) },
	"worker cut off": func(o *outage) {
		o.victim.cutUpTo.Store(5)
		o.victimIsGone = true
	},
	"worker cut off with its node": func(o *outage) {
		o.partition(1)
		o.victim.cutUpTo.Store(5)
		o.victimIsGone = true
	},
}

// startLongTransit sends the victim jobs that each need longer than the deadline to arrive.
func (o *outage) startLongTransit() {
	rate := 30_000 + o.plan.IntN(5000)
	o.victim.bytesPerSecond.Store(int64(rate))
	o.payloadBytes = rate * int(outageDeadline.Seconds()+5)
	o.transit = outagePartitions * longJob
	<-time.After(longJob) // Extensions would show that the victim does not hang.
	o.publish("large", "large")
	o.payloadBytes = 0
}

// partition cuts the nodes up to the given one off from the others.
func (o *outage) partition(last base.NodeID) {
	for p := range base.Partition(outagePartitions) {
		d, err := o.at(5).router.RangeAt(o.t.Context(), keys.Partition(base.PartitionID{Topic: o.topic, Partition: p}))
		must(err)
		left := slices.DeleteFunc(slices.Clone(d.Replicas), func(r base.ReplicaDescriptor) bool { return r.Node <= last })
		o.mu.Lock()
		o.dead[p] = len(left) < 2
		o.mu.Unlock()
	}
	o.lose(func(from, to base.NodeID, _ *wire.Message) bool { return (from <= last) != (to <= last) })
}

// awaitSystemLeader waits until the system range has a leader. If two nodes are cut off, its
// election needs every remaining vote, and can split several times.
func (o *outage) awaitSystemLeader() {
	for end := time.Now().Add(time.Minute); o.leader(base.SystemRange) == 0; <-time.After(50 * time.Millisecond) {
		if time.Now().After(end) {
			o.t.Fatal("the system range has no leader after a minute")
		}
	}
}

// publish adds one job to each partition that has a quorum, and returns the IDs by partition. All
// jobs of a kind in a partition have the same key.
func (o *outage) publish(kind, name string) (ids [outagePartitions]string) {
	for p := range base.Partition(outagePartitions) {
		e := timeline.NewEvent{MessageID: fmt.Sprint(name, p), Payload: make([]byte, o.payloadBytes)}
		for i := 0; i == 0 || events.PartitionOf(&e, outagePartitions, 0) != p; i++ {
			e.OrderingKey = fmt.Append(nil, kind, i)
		}
		if !o.dead[p] {
			ids[p] = e.MessageID
			batch := events.Batch{Topic: "t", Events: []timeline.NewEvent{e}}
			err := failed(o.at(5).events.Publish(o.t.Context(), batch))
			for fault.KindOf(err) == fault.UnknownOutcome && o.syncDelay.Load() > 0 { // as a client would
				err = failed(o.at(5).events.Publish(o.t.Context(), batch))
			}
			if err != nil {
				o.t.Errorf("cannot publish %s: %v", e.MessageID, err)
			}
		}
	}
	return ids
}

// handle checks that a job runs alone, and only once unless its first worker is gone.
func (o *outage) handle(ctx context.Context, e *client.Event) error {
	key, id := string(e.OrderingKey), e.MessageID
	o.mu.Lock()
	o.started[id]++
	again := o.started[id] > 1
	if other := o.running[key]; other != nil && other.Err() == nil {
		o.problems = append(o.problems, id+" runs beside another handler of its key")
	}
	if !o.dead[e.Partition] && (e.Failures > 0 || (again && !o.victimIsGone)) {
		o.problems = append(o.problems, fmt.Sprintf("%s runs again, after %d failures", id, e.Failures))
	}
	o.running[key] = ctx
	o.mu.Unlock()
	if strings.HasPrefix(id, "long") && !again {
		select {
		case <-time.After(longJob):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	o.finished[id] = true
	return nil
}

// await waits until a condition holds for the jobs of the partitions that have a quorum.
func (o *outage) await(ids [outagePartitions]string, what string, holds func(id string) bool) {
	end := time.Now().Add(2*longJob + o.transit)
	o.mu.Lock()
	defer o.mu.Unlock()
	for p, id := range ids {
		for !o.dead[p] && !holds(id) {
			if time.Now().After(end) {
				o.problems = append(o.problems, id+" has not "+what)
				return
			}
			o.mu.Unlock()
			<-time.After(100 * time.Millisecond)
			o.mu.Lock()
		}
	}
}

// work starts a worker. The result stops it, and returns its error.
func (o *outage) work(c *client.Client) (stop func() error) {
	ctx, cancel := context.WithCancel(o.t.Context())
	result := make(chan error)
	go func() {
		result <- c.Events.Work(ctx, client.WorkOptions{
			SubscribeOptions: client.SubscribeOptions{Topic: "t", Group: "g"},
			Concurrency:      2 * outagePartitions, StopTimeout: time.Second,
		}, o.handle)
	}()
	return func() error {
		cancel()
		return errors.Join(<-result, c.Close())
	}
}

// runOutage returns the guarantees that a fault has broken. Odd seeds have an ordered group.
func runOutage(t *testing.T, name string, seed uint64) []string {
	o := &outage{
		plan:    rand.New(rand.NewPCG(seed, 3)),
		running: map[string]context.Context{}, started: map[string]int{}, finished: map[string]bool{},
	}
	inWorld(t, 5, seed, func(t *testing.T, w *world) {
		w.well()
		topic := w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: outagePartitions}).Topic
		o.world, o.topic = w, topic.ID
		as := events.NewGroup{
			Start:  timeline.Start{Rule: timeline.StartEarliest},
			Policy: timeline.Policy{AckDeadlineMS: outageDeadline.Milliseconds()},
		}
		if seed%2 == 1 {
			as.Policy.Mode = timeline.Ordered
		}
		_, _, err := w.at(1).events.EnsureGroup(t.Context(), topic, "g", as)
		must(err)
		<-time.After(10 * time.Second) // The system range grows to five replicas.
		w.well()
		ports, stopServing := w.serveClients()
		defer stopServing()

		long := o.publish("long", "long")
		last := long
		if as.Policy.Mode == timeline.Ordered {
			last = o.publish("long", "successor")
		}
		stopVictim := o.work(o.victim.connect(t, ports, 1))
		o.await(long, "started", func(id string) bool { return o.started[id] > 0 })
		<-time.After(time.Second + time.Duration(o.plan.Int64N(int64(outageDeadline/3))))

		outageFaults[name](o)
		<-time.After(5 * time.Second) // The ranges elect new leaders.
		o.awaitSystemLeader()
		if !o.noRival {
			stopRival := o.work(new(link).connect(t, ports, 5))
			defer func() { _ = stopRival() }()
		}
		finished := func(id string) bool { return o.finished[id] }
		o.await(o.publish("short", "short"), "finished", finished)
		o.await(last, "finished", finished)
		<-time.After(o.transit)
		if err := stopVictim(); err != nil && !o.victimIsGone && !slices.Contains(o.dead[:], true) {
			t.Errorf("the worker has not stopped cleanly: %v", err)
		}
		o.syncDelay.Store(0)
	})
	return o.problems
}

func TestFlowUnderLastingFaults(t *testing.T) {
	tier.Slow(t)
	runOutages(t, func(name string) bool { return !strings.Contains(name, "transit") })
}

// Each of these runs simulates five minutes.
func TestFlowWithEventsInTransit(t *testing.T) {
	tier.Long(t)
	runOutages(t, func(name string) bool { return strings.Contains(name, "transit") })
}

func runOutages(t *testing.T, selected func(name string) bool) {
	from, n := uint64(1), uint64(cmp.Or(*flowSeeds, tier.Size(t, 2, 12)))
	if *flowSeed != 0 {
		from, n = *flowSeed, 1
	}
	for name := range outageFaults {
		if !selected(name) {
			continue
		}
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for seed := from; seed < from+n; seed++ {
				if problems := runOutage(t, name, seed); len(problems) > 0 {
					t.Errorf("%q\nreplay: %s -flowseed %d", problems, tier.ReplayCommand(t), seed)
				}
			}
		})
	}
}

func TestSilenceMutationIsDetected(t *testing.T) {
	if !mutation.Built {
		t.Skip(mutation.NotBuilt)
	}
	defer mutation.Set()
	mutation.Set(mutation.SilentStreamLosesEvents)
	problems := strings.Join(runOutage(t, "worker cut off with its node", 1), "\n")
	if !strings.Contains(problems, "beside another handler") {
		t.Errorf("the bug is not detected: %q", problems)
	}
}
