package main

import (
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"strconv"
	"sync"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

const (
	// attemptTimeout limits each request of a probe, and therefore sets the resolution of the
	// measured gaps.
	attemptTimeout = 200 * time.Millisecond
	// stablePeriod is how long the probes keep running after they have all recovered, before a
	// failover counts as complete.
	stablePeriod = 2 * time.Second
	// failoverTimeout limits the duration of one failover.
	failoverTimeout = 60 * time.Second
)

// failoverMeasure kills leaders repeatedly, and measures the gap of each failover: the longest time
// that any probe went without a successful response. For Almanac, it alternates between the leader
// of the range with the keys and the leader of the system range, which issues the timestamps of all
// writes. A node that leads both counts as the latter. If graceful is set, leaders receive SIGTERM
// instead of SIGKILL.
func failoverMeasure(s system, graceful bool) measure {
	name := "failover"
	if graceful {
		name = "graceful stop"
	}
	return measure{system: s, name: name, run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
		probes, done, err := c.probes(ctx)
		if err != nil {
			return nil, err
		}
		defer done()
		k := kills{wanted: b.kills, separateSystem: s == almanac, graceful: graceful}
		for !k.over() {
			if !pause(ctx, b.settle) {
				return nil, ctx.Err()
			}
			gap, what, err := c.failover(ctx, probes, &k)
			if err != nil {
				return nil, fmt.Errorf("after %d failovers: %w", k.done, err)
			}
			b.logf("    kill %d, %s: %v", k.done, what, gap.Round(time.Millisecond))
		}
		return k.figures(), nil
	}}
}

// kills chooses the leaders to kill and collects the resulting gaps.
type kills struct {
	wanted         int  // kills required for each kind of leader
	separateSystem bool // the system range's leader is measured separately
	graceful       bool // send SIGTERM instead of SIGKILL
	done           int
	keys, system   sample // gaps in seconds, by kind of leader
}

// over reports whether both kinds of leader have been killed often enough. If one node always leads
// both ranges, no kill counts for the keys, so over also ends the run after 4 × wanted kills.
func (k *kills) over() bool {
	enough := len(k.keys) >= k.wanted && (!k.separateSystem || len(k.system) >= k.wanted)
	return enough || k.done >= 4*k.wanted
}

// next chooses whether to kill the leader of the keys or the leader of the system range. It returns
// that node's address, a description, and the sample to which the gap belongs.
func (k *kills) next(keys, system string) (victim, what string, gaps *sample) {
	if k.separateSystem && (keys == system || len(k.keys) > len(k.system)) {
		return system, "system range's leader", &k.system
	}
	return keys, "data range's leader", &k.keys
}

func (k *kills) figures() figures {
	f := make(figures)
	for name, gaps := range map[string]sample{"keys": k.keys, "system": k.system} {
		if len(gaps) > 0 {
			_, longest := gaps.spread()
			f[name+" p50"], f[name+" max"] = gaps.median(), longest
		}
	}
	return f
}

// failover kills a leader and returns the longest gap that the probes observed. Before it returns,
// it restarts the node and waits until the cluster has recovered.
func (c *cluster) failover(ctx context.Context, probes []*probe, k *kills) (gap time.Duration, what string, err error) {
	ctx, cancel := context.WithTimeout(ctx, failoverTimeout)
	defer cancel()
	var keys, system string
	if err := until(ctx, func(ctx context.Context) (err error) {
		keys, system, err = c.leaders(ctx)
		return err
	}); err != nil {
		return 0, "", fmt.Errorf("finding the leaders: %w", err)
	}
	victim, what, gaps := k.next(keys, system)
	node, err := c.at(victim)
	if err != nil {
		return 0, what, err
	}
	var stopped error
	fault := node.Kill
	if k.graceful {
		fault = func() { stopped = node.Stop(ctx) }
	}
	if err := injectFault(ctx, probes, fault); err != nil || stopped != nil {
		err = errors.Join(err, stopped)
		return 0, what, err
	}
	for _, p := range probes {
		gap = max(gap, p.longest())
	}
	k.done++
	*gaps = append(*gaps, gap.Seconds())
	if err := node.Start(); err != nil {
		return 0, what, err
	}
	if err := c.await(ctx); err != nil {
		return 0, what, fmt.Errorf("waiting for the cluster after restarting the node: %w", err)
	}
	return gap, what, nil
}

// injectFault calls fault while the probes are running, and waits until all probes succeed again.
// Afterwards, each probe holds its longest gap.
func injectFault(ctx context.Context, probes []*probe, fault func()) error {
	watching, stop := context.WithCancel(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer stop()
	for _, p := range probes {
		p.reset()
		wg.Go(func() { p.run(watching) })
	}
	for _, p := range probes { // every probe must have succeeded once before the fault
		if err := p.await(ctx, time.Now()); err != nil {
			return err
		}
	}
	fault()
	since := time.Now()
	for _, p := range probes {
		if err := p.await(ctx, since); err != nil {
			return err
		}
	}
	if !pause(ctx, stablePeriod) {
		return ctx.Err()
	}
	for _, p := range probes {
		if err := p.await(ctx, time.Now()); err != nil {
			return err
		}
	}
	return nil
}

// probe is a client that writes or reads continuously, and records the longest gap between
// successful responses. After a failure, it switches to the next endpoint.
type probe struct {
	what string
	send []func(ctx context.Context) error // one for each endpoint

	mu   sync.Mutex
	last time.Time     // time of the last acknowledgement
	gap  time.Duration // longest time between two acknowledgements
}

func (p *probe) run(ctx context.Context) {
	for at := 0; ctx.Err() == nil; {
		attemptCtx, cancel := context.WithTimeout(ctx, attemptTimeout)
		err := p.send[at](attemptCtx)
		cancel()
		if err == nil {
			p.acknowledged(time.Now())
		} else {
			at = (at + 1) % len(p.send)
			pause(ctx, 5*time.Millisecond)
		}
	}
}

func (p *probe) acknowledged(now time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.last.IsZero() {
		p.gap = max(p.gap, now.Sub(p.last))
	}
	p.last = now
}

func (p *probe) reset() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.last, p.gap = time.Time{}, 0
}

func (p *probe) longest() time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.gap
}

// await waits until the probe has received a successful response later than the given time.
func (p *probe) await(ctx context.Context, after time.Time) error {
	for {
		p.mu.Lock()
		ok := p.last.After(after)
		p.mu.Unlock()
		if ok {
			return nil
		}
		if !pause(ctx, time.Millisecond) {
			return fmt.Errorf("timed out waiting for %s to succeed: %w", p.what, ctx.Err())
		}
	}
}

// probes returns one write probe for each range that the benchmark uses. done closes their clients.
func (c *cluster) probes(ctx context.Context) (list []*probe, done func(), err error) {
	if c.system == etcd {
		p, done, err := c.keyProbe(ctx, etcdAPI, policy{})
		return []*probe{p}, done, err
	}
	p, closeKeys, err := c.keyProbe(ctx, ownAPI, policy{})
	if err != nil {
		return nil, nil, err
	}
	events, closeEvents, err := c.eventProbes(ctx)
	if err != nil {
		closeKeys()
		return nil, nil, err
	}
	return append(events, p), func() { closeKeys(); closeEvents() }, nil
}

func (c *cluster) keyProbe(ctx context.Context, a api, in policy) (*probe, func(), error) {
	keys, err := c.keys(ctx, a, everywhere, in)
	if err != nil {
		return nil, nil, err
	}
	p := &probe{what: "a put"}
	for _, s := range keys.Stores {
		p.send = append(p.send, func(ctx context.Context) error {
			return s.Put(ctx, [][]byte{workload.Key(0)}, keys.Values.Value(0))
		})
	}
	return p, func() { closeAll(keys.Stores) }, nil
}

// eventProbes creates a topic with three ranges, and returns a probe that publishes to each range.
func (c *cluster) eventProbes(ctx context.Context) ([]*probe, func(), error) {
	name := "failover-" + strconv.FormatInt(time.Now().UnixNano(), 36)
	events, done, err := c.topic(ctx, name, client.TopicOptions{Partitions: nodes})
	if err != nil {
		return nil, nil, err
	}
	ranges, err := events.Subscriber.Cluster.Ranges(ctx, "", name)
	if err != nil {
		done()
		return nil, nil, err
	}
	var list []*probe
	for _, r := range ranges {
		first := 0
		if len(r.GetStart()) > 0 {
			if first, err = strconv.Atoi(string(r.GetStart())); err != nil {
				done()
				return nil, nil, fmt.Errorf("range %d starts at partition %q: %w", r.GetRangeId(), r.GetStart(), err)
			}
		}
		event := client.NewEvent{Payload: events.Payloads.Value(0), OrderingKey: keyOf(first, nodes)}
		p := &probe{what: fmt.Sprintf("a publish to partition %d", first)}
		for _, o := range events.Publishers {
			p.send = append(p.send, func(ctx context.Context) error {
				_, err := o.Events.Publish(ctx, name, event)
				return err
			})
		}
		list = append(list, p)
	}
	return list, done, nil
}

// keyOf returns an ordering key that hashes to the given partition.
func keyOf(partition, partitions int) []byte {
	for i := 0; ; i++ {
		key := strconv.AppendInt(nil, int64(i), 10)
		h := fnv.New64a()
		_, _ = h.Write(key)
		if h.Sum64()%uint64(partitions) == uint64(partition) {
			return key
		}
	}
}

// leaders returns the client addresses of the leaders of the keys and of the system range. etcd
// has no system range.
func (c *cluster) leaders(ctx context.Context) (keys, system string, err error) {
	if keys, err = c.keysLeader(ctx, ""); err != nil || c.system == etcd {
		return keys, "", err
	}
	a, err := client.Open(ctx, client.Options{Endpoints: c.endpoints})
	if err != nil {
		return "", "", err
	}
	defer func() { _ = a.Close() }()
	s, err := a.Cluster.Status(ctx)
	if err != nil {
		return "", "", err
	}
	list, err := a.Cluster.Nodes(ctx)
	if err != nil {
		return "", "", err
	}
	for _, n := range list {
		if n.GetNodeId() == s.GetOracleNodeId() {
			return keys, n.GetAddress(), nil
		}
	}
	return "", "", fmt.Errorf("node %d runs the timestamp oracle but is not in the node list", s.GetOracleNodeId())
}
