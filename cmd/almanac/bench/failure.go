package bench

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

// sampleInterval is the time between two measurements in the "failure" benchmark.
const sampleInterval = 250 * time.Millisecond

// gapMeter counts operations, and tracks the longest interval between two of them.
type gapMeter struct {
	done atomic.Int64

	mu   sync.Mutex
	last time.Time
	gap  time.Duration
}

func (p *gapMeter) record() {
	p.done.Add(1)
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	p.gap, p.last = max(p.gap, now.Sub(p.last)), now
}

// reset clears the longest interval recorded so far.
func (p *gapMeter) reset() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.gap = 0
}

func (p *gapMeter) longest() time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	return max(p.gap, time.Since(p.last))
}

// counted wraps a request generator so that p records every successful request.
func (p *gapMeter) counted(request func(int) workload.Request) func(int) workload.Request {
	return func(i int) workload.Request {
		send := request(i)
		return func(ctx context.Context, random *rand.Rand, n int) (int, error) {
			did, err := send(ctx, random, n)
			if err == nil {
				p.record()
			}
			return did, err
		}
	}
}

// outage is one run of the "failure" benchmark, which kills members of a chain under load.
type outage struct {
	*chain
	began         time.Time
	reads, writes gapMeter
	victim        uint64                          // the node that is killed
	place         string                          // the victim's place in the chain: head, middle or tail
	killed        bool                            // the victim is down: it was killed and has not been restarted yet
	now           atomic.Pointer[almanacv1.Chain] // the chain's most recent state, as reported by the placement service
	points        []*point
}

// failure kills and restarts three members of a chain under load, one at a time: the head, a middle
// member and the tail.
func (c *chain) failure(ctx context.Context, size int) ([]*point, error) {
	if err := c.fill(ctx, byChain, chainKeys, size); err != nil {
		return nil, err
	}
	o := &outage{chain: c, began: time.Now()}
	o.reads.last, o.writes.last = o.began, o.began
	background, end := context.WithCancel(ctx)
	var work sync.WaitGroup
	defer work.Wait()
	defer end()
	reads := c.load(c.flags.clients, o.reads.counted(c.keys(workload.Get, chainKeys, size, c.everywhere(byChain)...)))
	// Write to keys that the benchmark does not read. Reads then never meet a write in flight, so a
	// replica can serve them without asking the chain's tail.
	writes := c.load(c.flags.clients, o.writes.counted(c.compareAndSet(size)))
	for _, l := range []workload.Load{reads, writes} {
		l.Duration = 0 // run until background is cancelled
		work.Go(func() { _, _ = l.Run(background, c.a.Err) })
	}
	work.Go(func() { o.follow(background) })
	for _, place := range []string{"head", "middle", "tail"} {
		if err := o.kill(ctx, place); err != nil {
			return nil, fmt.Errorf("testing a failure of the chain's %s replica: %w", place, err)
		}
	}
	return o.points, nil
}

// follow polls the state of the chain until ctx is done.
func (o *outage) follow(ctx context.Context) {
	for ctx.Err() == nil {
		pollCtx, cancel := context.WithTimeout(ctx, time.Second)
		if now, err := o.state(pollCtx); err == nil {
			o.now.Store(now)
		}
		cancel()
		select {
		case <-ctx.Done():
		case <-time.After(sampleInterval / 5):
		}
	}
}

// kill kills the chain's head, middle or tail member, and waits until the chain continues without
// that member. It then restarts the member and waits until the member is serving again. It records
// measurements the whole time.
func (o *outage) kill(ctx context.Context, place string) error {
	now, err := o.state(ctx)
	if err != nil {
		return err
	}
	o.now.Store(now)
	position := map[string]uint32{"head": 1, "middle": 2, "tail": uint32(len(now.GetMembers()))}[place]
	i := slices.IndexFunc(now.GetMembers(), func(m *almanacv1.ChainMember) bool { return m.GetPosition() == position })
	if i < 0 {
		return errors.New("cannot kill the chosen replica: the chain has no replica at that position")
	}
	o.place, o.victim = place, now.GetMembers()[i].GetNodeId()
	process, err := o.process(ctx, o.victim)
	if err != nil {
		return err
	}
	if err := o.sample(ctx, func() bool { return true }); err != nil {
		return err
	}
	o.reads.reset()
	o.writes.reset()
	o.cluster.Nodes[process].Kill()
	o.killed = true
	if err := o.sample(ctx, func() bool { return o.role() != "killed" }); err != nil {
		return err
	}
	last := o.points[len(o.points)-1]
	last.readGap, last.writeGap = o.reads.longest(), o.writes.longest()
	if err := o.cluster.Nodes[process].Start(); err != nil {
		return err
	}
	o.killed = false
	return o.sample(ctx, func() bool { return o.role() == "serving" && o.now.Load().GetState() == "serving" })
}

// role returns the victim's role in the chain. It returns "killed" while the victim is dead but
// still listed as serving.
func (o *outage) role() string {
	for _, m := range o.now.Load().GetMembers() {
		switch {
		case m.GetNodeId() != o.victim:
		case o.killed && m.GetRole() == "serving":
			return "killed"
		default:
			return m.GetRole()
		}
	}
	return "gone"
}

// sample records measurements until the callback `holds` returns true. After that, it continues to
// record for the time set by the flag --duration.
func (o *outage) sample(ctx context.Context, holds func() bool) error {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	tick := time.NewTicker(sampleInterval)
	defer tick.Stop()
	var since time.Time
	last, reads, writes := time.Now(), o.reads.done.Load(), o.writes.done.Load()
	for since.IsZero() || time.Since(since) < o.flags.duration {
		select {
		case <-ctx.Done():
			return fmt.Errorf("timed out waiting for the chain to reconfigure; its state is %s",
				o.now.Load().GetState())
		case <-tick.C:
		}
		now, r, w := time.Now(), o.reads.done.Load(), o.writes.done.Load()
		p := newPoint(o.place+" "+o.role(), o.flags.clients)
		p.reads, p.writes = float64(r-reads)/now.Sub(last).Seconds(), float64(w-writes)/now.Sub(last).Seconds()
		p.at = float64(now.Sub(o.began).Milliseconds())
		o.points = append(o.points, p)
		last, reads, writes = now, r, w
		if since.IsZero() && holds() {
			since = now
		}
	}
	return nil
}

// compareFailure summarizes how long reads and writes stalled in each failure.
func compareFailure(points []*point) (lines []string) {
	for _, p := range points {
		if p.writeGap > 0 {
			lines = append(lines,
				fmt.Sprintf("%s: the longest pause of writes was %.1f s, of reads of other keys %d ms.",
					p.mode, p.writeGap.Seconds(), p.readGap.Milliseconds()))
		}
	}
	return lines
}
