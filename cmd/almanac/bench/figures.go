package bench

import (
	"context"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

const (
	chainKeys = 1000 // number of keys in most experiments
	hotKeys   = 16   // number of keys that are read and written concurrently
)

// writeShares lists the background write rates under which the benchmark measures reads. Each is a
// fraction of the chain's maximum write rate.
var writeShares = []float64{0, 0.25, 0.5, 0.75, 1}

// fill writes n keys to a keyspace, so that the benchmark has data to read.
func (c *chain) fill(ctx context.Context, keyspace string, n, size int) error {
	keys := workload.Keys{
		Stores:  []workload.Store{c.writer(keyspace)},
		Number:  n,
		Values:  workload.NewFiller(c.flags.seed, size),
		Timeout: time.Minute,
	}
	return keys.Fill(ctx, 4, 100, io.Discard)
}

// readPoint converts the result of a read-only load to a point.
func readPoint(mode string, clients int, t workload.Tally, cpu time.Duration) *point {
	p := newPoint(mode, clients)
	p.reads, p.readCPU = t.PerSecond(), perOp(cpu, t.Ops)
	return p.timed(t)
}

// writePoint converts the result of a write-only load to a point.
func writePoint(mode string, clients int, t workload.Tally, cpu time.Duration) *point {
	p := newPoint(mode, clients)
	p.writes, p.writeCPU = t.PerSecond(), perOp(cpu, t.Ops)
	return p.timed(t)
}

func perOp(cpu time.Duration, ops int64) float64 { return float64(cpu.Microseconds()) / float64(ops) }

func (p *point) timed(t workload.Tally) *point {
	ms := func(percent float64) float64 { return float64(t.Quantile(percent).Microseconds()) / 1000 }
	p.p50, p.p95, p.p99 = ms(50), ms(95), ms(99)
	return p
}

func (c *chain) throughput(ctx context.Context, size int) (points []*point, err error) {
	tail, err := c.atTail(ctx)
	if err != nil {
		return nil, err
	}
	steps := []struct {
		mode     string
		keyspace string
		point    func(string, int, workload.Tally, time.Duration) *point
		request  func(int) workload.Request
	}{
		{"craq", byChain, readPoint, c.keys(workload.Get, chainKeys, size, c.everywhere(byChain)...)},
		{"cr", byChain, readPoint, c.keys(workload.Get, chainKeys, size, tail...)},
		{"write", byChain, writePoint, c.keys(workload.Put, chainKeys, size, c.writer(byChain))},
		{"cas", byChain, writePoint, c.compareAndSet(size)},
		{"raft", byRaft, readPoint, c.keys(workload.Get, chainKeys, size, c.everywhere(byRaft)...)},
		{"raft write", byRaft, writePoint, c.keys(workload.Put, chainKeys, size, c.writer(byRaft))},
	}
	filled := ""
	for _, step := range steps {
		if step.keyspace == byRaft && !raftSupports(len(c.readers)) {
			continue
		}
		if filled != step.keyspace {
			if err := c.fill(ctx, step.keyspace, chainKeys, size); err != nil {
				return nil, err
			}
			filled = step.keyspace
		}
		done, cpu, err := c.measure(ctx, c.load(c.flags.clients, step.request))
		if err != nil {
			return nil, err
		}
		points = append(points, step.point(step.mode, c.flags.clients, done[0], cpu))
	}
	return points, nil
}

// compareAndSet returns a generator of compare-and-swap writes. Each client writes its own key, on
// the condition that the key is unchanged since that client's previous write.
func (c *chain) compareAndSet(size int) func(int) workload.Request {
	kv, values := c.client.WithKeyspace(byChain), workload.NewFiller(c.flags.seed, size)
	return func(i int) workload.Request {
		key, last := fmt.Appendf(nil, "cas/%d", i), uint64(0)
		return func(ctx context.Context, random *rand.Rand, _ int) (int, error) {
			value := values.Value(random.Int64())
			revision, err := uint64(0), error(nil)
			if last == 0 {
				revision, err = kv.Put(ctx, key, value)
			} else {
				revision, err = kv.CompareAndPut(ctx, key, value, last)
			}
			if last = revision; err != nil {
				return 0, err
			}
			return 1, nil
		}
	}
}

// compareThroughput estimates how read throughput would scale if each chain member ran on its own
// machine. The estimate is based on the CPU time per read.
func compareThroughput(points []*point) (lines []string) {
	for _, one := range points {
		if one.members != 1 || one.mode != "craq" {
			continue
		}
		for _, p := range points {
			if p.mode == "craq" && p.size == one.size && p.members > 1 {
				lines = append(lines,
					fmt.Sprintf("By the CPU time of a read, %d machines serve %.1f × the reads of one, at %d bytes.%s",
						p.members, float64(p.members)*one.readCPU/p.readCPU, p.size,
						map[int]string{3: " The paper: 2.9 ×."}[p.members]))
			}
		}
	}
	return lines
}

// mixed measures the read performance on a few hot keys under concurrent writes to the same keys.
// It raises the write rate in steps, up to the chain's maximum.
func (c *chain) mixed(ctx context.Context, size int) (points []*point, err error) {
	if err := c.fill(ctx, byChain, hotKeys, size); err != nil {
		return nil, err
	}
	tail, err := c.atTail(ctx)
	if err != nil {
		return nil, err
	}
	n := c.flags.clients
	writes := c.load(n, c.keys(workload.Put, hotKeys, size, c.writer(byChain)))
	done, cpu, err := c.measure(ctx, writes)
	if err != nil {
		return nil, err
	}
	peak := writePoint("write", n, done[0], cpu)
	points = append(points, peak)
	for _, share := range writeShares {
		alone := peak.writeCPU
		writes.Rate = share * peak.writes
		if share == 1 {
			writes.Rate = 0 // as many as possible
		} else if share > 0 {
			if done, cpu, err = c.measure(ctx, writes); err != nil {
				return nil, err
			}
			alone = perOp(cpu, done[0].Ops)
		}
		for _, mode := range []string{"craq", "cr"} {
			at := c.everywhere(byChain)
			if mode == "cr" {
				at = tail
			}
			loads := []workload.Load{c.load(n, c.keys(workload.Get, hotKeys, size, at...)), writes}
			if share == 0 {
				loads = loads[:1]
			}
			if done, cpu, err = c.measure(ctx, loads...); err != nil {
				return nil, err
			}
			p := readPoint(mode, n, done[0], cpu)
			p.share, p.writes = share, 0
			if share > 0 {
				p.writes, p.writeCPU = done[1].PerSecond(), alone
				if p.readCPU -= alone * float64(done[1].Ops) / float64(done[0].Ops); p.readCPU <= 0 {
					p.readCPU = math.NaN() // the estimate is just noise: the machine was busy, or the run was too short
				}
			}
			points = append(points, p)
		}
	}
	return points, nil
}

// compareMixed summarizes how much concurrent writes slow down reads, measured in reads per CPU
// second. It compares two runs: one without writes, and one at half of the maximum write rate.
func compareMixed(points []*point) (lines []string) {
	paper := map[string]string{"craq": "all members (the paper: 68 %)", "cr": "the tail alone (the paper: 34 %)"}
	for _, half := range points {
		for _, p := range points {
			if half.share == 0.5 && half.readCPU > 0 && p.mode == half.mode && p.share == 0 &&
				p.members == half.members && p.size == half.size {
				lines = append(lines, fmt.Sprintf("While a chain of %d takes half of the writes that it can, a "+
					"second of CPU serves %.0f %% as many reads as without writes, at %s.",
					p.members, 100*p.readCPU/half.readCPU, paper[p.mode]))
			}
		}
	}
	return lines
}

// split counts clean and dirty reads at increasing write rates on the same keys. A replica serves a
// clean read locally, but must query the chain's tail for a dirty read. The benchmark sends no
// reads to the tail itself, because they would all be clean.
func (c *chain) split(ctx context.Context, size int) (points []*point, err error) {
	if err := c.fill(ctx, byChain, hotKeys, size); err != nil {
		return nil, err
	}
	now, err := c.state(ctx)
	if err != nil {
		return nil, err
	}
	tail, err := c.process(ctx, now.GetTail())
	if err != nil {
		return nil, err
	}
	n := c.flags.clients
	writes := c.load(n, c.keys(workload.Put, hotKeys, size, c.writer(byChain)))
	done, _, err := c.measure(ctx, writes)
	if err != nil {
		return nil, err
	}
	peak := done[0].PerSecond()
	for _, share := range writeShares {
		var clean, dirty atomic.Int64
		loads := []workload.Load{
			c.load(n, pathCounted(slices.Delete(slices.Clone(c.readers), tail, tail+1), &clean, &dirty)),
		}
		if writes.Rate = share * peak; share == 1 {
			writes.Rate = 0 // as many as possible
		}
		if share > 0 {
			loads = append(loads, writes)
		}
		if done, _, err = c.measure(ctx, loads...); err != nil {
			return nil, err
		}
		p := newPoint("craq", n)
		p.share, p.reads, p.writes = share, done[0].PerSecond(), 0
		if share > 0 {
			p.writes = done[1].PerSecond()
		}
		p.clean, p.dirty = float64(clean.Load()), float64(dirty.Load())
		points = append(points, p)
	}
	return points, nil
}

// pathCounted returns a request generator that reads the hot keys. It counts a read in `clean` if
// the replica served it locally, and in `dirty` if the replica had to query the chain's tail.
func pathCounted(readers []*client.Client, clean, dirty *atomic.Int64) func(int) workload.Request {
	return func(i int) workload.Request {
		kv := readers[i%len(readers)].WithKeyspace(byChain)
		return func(ctx context.Context, random *rand.Rand, _ int) (int, error) {
			var info client.ReadInfo
			if _, err := kv.Get(ctx, workload.Key(random.IntN(hotKeys)), client.Explain(&info)); err != nil {
				return 0, err
			}
			if info.Path == "clean" {
				clean.Add(1)
			} else {
				dirty.Add(1)
			}
			return 1, nil
		}
	}
}

// compareSplit summarizes the fraction of clean reads at the maximum write rate. A read is clean if
// a replica can serve it without querying the chain's tail.
func compareSplit(points []*point) (lines []string) {
	for _, p := range points {
		if p.share == 1 {
			lines = append(lines,
				fmt.Sprintf("With as many writes as a chain of %d takes, %.0f %% of the reads were clean.",
					p.members, 100*p.clean/(p.clean+p.dirty)))
		}
	}
	return lines
}

// latency measures the latency of reads and writes, first with one client and then with many
// clients.
func (c *chain) latency(ctx context.Context, size int) (points []*point, err error) {
	if err := c.fill(ctx, byChain, chainKeys, size); err != nil {
		return nil, err
	}
	for _, n := range []int{1, c.flags.clients} {
		clean := c.load(n, c.keys(workload.Get, chainKeys, size, c.everywhere(byChain)...))
		dirty := c.load(n, c.keys(workload.Get, 1, size, c.everywhere(byChain)...))
		write := c.load(n, c.keys(workload.Put, chainKeys, size, c.writer(byChain)))
		for _, step := range []struct {
			mode  string
			loads []workload.Load
		}{
			{"clean read", []workload.Load{clean}},
			{"dirty read", []workload.Load{dirty, c.load(1, c.keys(workload.Put, 1, size, c.writer(byChain)))}},
			{"write", []workload.Load{write}},
		} {
			done, _, err := c.measure(ctx, step.loads...)
			if err != nil {
				return nil, err
			}
			points = append(points, newPoint(step.mode, n).timed(done[0]))
		}
	}
	return points, nil
}

// compareLatency summarizes how write latency grows with the length of the chain.
func compareLatency(points []*point) (lines []string) {
	shorter := make(map[int]*point) // for each value size, the measurement at the previous chain length
	for _, p := range points {
		if p.mode != "write" || p.clients != 1 {
			continue
		}
		if s := shorter[p.size]; s != nil && s.members < p.members {
			lines = append(lines, fmt.Sprintf("A write of %d bytes takes %.2f × as long with %d members as with %d.",
				p.size, p.p50/s.p50, p.members, s.members))
		}
		shorter[p.size] = p
	}
	return lines
}
