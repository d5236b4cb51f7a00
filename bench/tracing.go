package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"

	"github.com/almanacdb/almanac/internal/harness/workload"
)

func (p *plan) tracing() {
	p.overhead("tracing", almanac, sampled, ratioAtMost(1/0.95))
	p.overhead("tracing", almanac, allSampled, noTarget)
	ph := phase{name: "dead collector", once: true}
	m := ph.add(heapGrowthMeasure(deadCollector))
	p.row("tracing", "growth of the live Go heap while the collector does not respond", memory, m.as("heap"), ref{},
		atMost(16<<20))
	p.phases = append(p.phases, ph)
}

// overhead compares the CPU time of puts, gets and publishes on a variant of Almanac with that of
// a baseline.
func (p *plan) overhead(name string, baseline, variant system, limit target) {
	ph := phase{name: string(variant), together: true}
	for _, m := range []measure{
		putMeasure(almanac, ownAPI, everywhere, 64), getMeasure(almanac, ownAPI, everywhere, 64),
		publishMeasure(64, 1, "raft"),
	} {
		m.system = baseline
		plain := ph.add(m)
		m.system = variant
		p.row(name, fmt.Sprintf("server CPU, %s: %s", variant, m.name), seconds, ph.add(m).as("cpu"), plain.as("cpu"),
			limit)
	}
	p.phases = append(p.phases, ph)
}

// heapGrowthMeasure measures how much memory the nodes keep after a load that stores nothing.
func heapGrowthMeasure(s system) measure {
	return measure{system: s, name: "heap growth", run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
		before, err := c.idleMemory(ctx, 0)
		if err != nil {
			return nil, err
		}
		if _, err := keysMeasure(s, ownAPI, everywhere, policy{keys: 100}, workload.Get, 64).run(ctx, b, c); err != nil {
			return nil, err
		}
		after, err := c.idleMemory(ctx, 0)
		return figures{"heap": after.heap - before.heap}, err
	}}
}

// exportTraces makes the nodes export to a collector that discards all spans, or never responds.
func (c *cluster) exportTraces() (err error) {
	if c.collector, err = net.Listen("tcp", "127.0.0.1:0"); err != nil {
		return err
	}
	c.args = []string{"--otlp-endpoint", "http://" + c.collector.Addr().String()}
	if c.system != sampled {
		c.args = append(c.args, "--trace-sample", "1")
	}
	if c.system != deadCollector {
		discard := func(_ http.ResponseWriter, r *http.Request) { _, _ = io.Copy(io.Discard, r.Body) }
		go func() { _ = http.Serve(c.collector, http.HandlerFunc(discard)) }() // ends with the listener
	}
	return nil
}
