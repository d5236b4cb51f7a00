package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
)

const (
	// scaleRanges is the number of idle ranges in the workloads idle and scale.
	scaleRanges       = 10_000
	rangesPerKeyspace = 1000
	// zones is the number of zones in a cluster of more than three nodes.
	zones = 3
)

func (p *plan) scale() {
	ph := phase{name: "scale", once: true}
	small, large := ph.add(scaleMeasure(fiveNodes)), ph.add(scaleMeasure(hundredNodes))
	row := func(title string, u unit, figure string, t target) {
		p.row("scale", "100 nodes vs. 5: "+title, u, large.as(figure), small.as(figure), t)
	}
	row("CPU of the empty cluster, in cores", share, "empty", noTarget)
	row("time until "+thousands(scaleRanges)+" new ranges are healthy", seconds, "created", atMost(120))
	row("CPU while they are idle, in cores", share, "idle", atMost(0.6))
	row("replicas that placement has moved meanwhile", count, "moves", noTarget)
	row("first put to a sleeping range, median above that to one that is awake", seconds, "waking", atMost(0.002))
	row("puts to one range, 64 clients", perSecond, "rate", ratioAtLeast(0.5))
	row("lateness of 100 events per second in 8 partitions, p99", seconds, "light", atMost(0.05))
	row("the same for 400 events per second", seconds, "p99", atMost(0.05))
	row("the same in 64 partitions", seconds, "wide", noTarget)
	row("highest lateness in 8 sleeping partitions after kill -9 of a leader", seconds, "node", atMost(5))
	row("the same after kill -9 of a zone", seconds, "zone", noTarget)
	p.phases = append(p.phases, ph)
}

// scaleMeasure takes a cluster through the stages of the workload scale. It fails if an event is
// lost or early.
func scaleMeasure(s system) measure {
	run := func(ctx context.Context, b *bench, c *cluster) (figures, error) {
		all := c.endpoints
		c.endpoints = []string{all[0], all[1], all[3]} // clients avoid the last zone, which is killed
		r := &scaleRun{bench: b, cluster: c, found: figures{}}
		for _, stage := range []func(context.Context) error{r.idle, r.waking, r.load, r.kills} {
			if err := stage(ctx); err != nil {
				return nil, err
			}
			b.logf("    so far: %s", r.found)
		}
		return r.found, nil
	}
	return measure{system: s, name: "scale", run: run}
}

type scaleRun struct {
	bench *bench
	*cluster
	found figures
}

func (r *scaleRun) idle(ctx context.Context) error {
	// Unlike measureIdle, this reads no metrics, which would cost more than the idle nodes do.
	cores := func(figure string) error {
		pause(ctx, r.bench.idle)
		before, err1 := r.cpu()
		pause(ctx, r.bench.idle)
		after, err2 := r.cpu()
		r.found[figure] = (after - before).Seconds() / r.bench.idle.Seconds()
		return cmp.Or(err1, err2)
	}
	if err := cores("empty"); err != nil {
		return err
	}
	began := time.Now()
	if err := r.idleKeyspaces(ctx); err != nil {
		return err
	}
	r.found["created"] = time.Since(began).Seconds()
	if err := cores("idle"); err != nil {
		return err
	}
	db, err := client.Open(ctx, client.Options{Endpoints: r.endpoints})
	if err != nil {
		return err
	}
	defer func() { _ = db.Close() }()
	ranges, err := db.Cluster.Ranges(ctx, "", "")
	r.found["moves"] = 0
	for _, g := range ranges {
		if g.GetKeyspace() != "default" && g.GetKeyspace() != "system" {
			r.found["moves"] += float64(g.GetConfigEpoch()-1) / 4 // a move takes four changes of the members
		}
	}
	return err
}

func idleKeyspace(n int) string { return fmt.Sprintf("idle-%d", n) }

// idleKeyspaces creates scaleRanges ranges, and waits until the cluster is healthy.
func (c *cluster) idleKeyspaces(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Minute)
	defer cancel()
	db, err := client.Open(ctx, client.Options{Endpoints: c.endpoints})
	if err != nil {
		return err
	}
	defer func() { _ = db.Close() }()
	for n := range scaleRanges / rangesPerKeyspace {
		if _, err := db.Keyspaces.Create(ctx,
			&almanacv1.KeyspacesCreateRequest{Name: idleKeyspace(n), Ranges: rangesPerKeyspace}); err != nil {
			return err
		}
	}
	for ; ; pause(ctx, time.Second) { // each check visits all ranges
		if err := c.checkHealthy(ctx, db); err == nil || ctx.Err() != nil {
			return err
		}
	}
}

// waking writes twice to each of a hundred sleeping ranges.
func (r *scaleRun) waking(ctx context.Context) error {
	db, err := client.Open(ctx, client.Options{Endpoints: r.endpoints})
	if err != nil {
		return err
	}
	defer func() { _ = db.Close() }()
	keys := db.WithKeyspace(idleKeyspace(0))
	var took [2]sample
	for i := range 100 {
		key := []byte{byte(2 * i)}
		// A read at one node leaves the range asleep, and fills the gateway's caches.
		_, _ = keys.Get(ctx, key, client.Local())
		for n := range took {
			began := time.Now()
			if _, err := keys.Put(ctx, key, nil); err != nil {
				return err
			}
			took[n] = append(took[n], time.Since(began).Seconds())
			pause(ctx, 10*time.Millisecond)
		}
	}
	r.found["waking"] = took[0].median() - took[1].median()
	return nil
}

func (r *scaleRun) load(ctx context.Context) error {
	puts, err := putMeasure(r.system, ownAPI, everywhere, 64).run(ctx, r.bench, r.cluster)
	if err != nil {
		return err
	}
	r.found["rate"] = puts["rate"]
	for _, t := range []struct {
		figure             string
		events, partitions int
	}{{"light", 500, 8}, {"p99", 2000, 8}, {"wide", 2000, 64}} {
		late, err := r.fire(ctx, t.events, t.partitions, nil)
		if err != nil {
			return err
		}
		r.found[t.figure] = late[len(late)*99/100]
	}
	return nil
}

// kills kills first a leader in the last zone, and then the rest of that zone, while events wait in
// sleeping ranges.
func (r *scaleRun) kills(ctx context.Context) error {
	for _, k := range []struct {
		figure string
		choose victims
	}{{"node", r.leaderInLastZone}, {"zone", r.lastZone}} {
		late, err := r.fire(ctx, 2000, 8, k.choose)
		if err != nil {
			return err
		}
		r.found[k.figure] = slices.Max(late)
	}
	return nil
}

// victims chooses the nodes to kill before the events of a queue fall due.
type victims func(context.Context, *jobQueue) ([]*localcluster.Process, error)

func (r *scaleRun) lastZone(context.Context, *jobQueue) (list []*localcluster.Process, _ error) {
	for n := zones - 1; n < len(r.nodes); n += zones {
		list = append(list, r.nodes[n])
	}
	return list, nil
}

// leaderInLastZone makes a node of the last zone the leader of the queue's first range. A node that
// is chosen blindly among a hundred would probably lead no partition.
func (r *scaleRun) leaderInLastZone(ctx context.Context, q *jobQueue) ([]*localcluster.Process, error) {
	ranges, err1 := q.Cluster.Ranges(ctx, "", q.topic)
	members, err2 := q.Cluster.Nodes(ctx)
	if err := cmp.Or(err1, err2); err != nil {
		return nil, err
	}
	for _, m := range members {
		i := slices.IndexFunc(r.local.Nodes, func(n *localcluster.Node) bool { return n.Address == m.GetAddress() })
		if i%zones == zones-1 && slices.Contains(ranges[0].GetReplicas(), m.GetNodeId()) {
			return r.nodes[i : i+1], q.Cluster.TransferLeader(ctx, ranges[0].GetRangeId(), m.GetNodeId())
		}
	}
	return nil, errors.New("the first range has no replica in the last zone")
}

// fire publishes events that fall due over 5 s, and returns their sorted lateness in seconds. They
// wait long enough for their ranges to fall asleep. The victims, if any, die 1.5 s before the first
// of them, while the ranges still sleep.
func (r *scaleRun) fire(ctx context.Context, events, partitions int, choose victims) (sample, error) {
	q, err := r.jobQueue(ctx, partitions, 0, nil)
	if err != nil {
		return nil, err
	}
	defer q.stop()
	var doomed []*localcluster.Process
	if choose != nil {
		if doomed, err = choose(ctx, q); err != nil {
			return nil, err
		}
	}
	var mu sync.Mutex
	var received atomic.Int64
	late := make(sample, events)
	q.work(events, func(_ context.Context, e *client.Event) {
		i, _ := strconv.Atoi(string(e.OrderingKey))
		mu.Lock()
		defer mu.Unlock()
		if late[i] == 0 {
			late[i] = cmp.Or(e.Lateness(), 1).Seconds()
			received.Add(1)
		}
	})
	first, list := time.Now().Add(10*time.Second), make([]client.NewEvent, events)
	for i := range list {
		list[i].OrderingKey = []byte(strconv.Itoa(i))
		list[i].Due = first.Add(lateOver * time.Duration(i) / time.Duration(events))
	}
	if _, err := q.Events.Publish(ctx, q.topic, list...); err != nil {
		return nil, err
	}
	pause(ctx, time.Until(first)-1500*time.Millisecond)
	for _, n := range doomed {
		n.Kill()
	}
	if err := q.await(&received, int64(events)); err != nil {
		return nil, err
	}
	if slices.Sort(late); late[0] < 0 {
		return nil, errors.New("an event was early")
	}
	return late, nil
}
