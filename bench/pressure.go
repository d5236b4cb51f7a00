package main

import (
	"context"
	"fmt"

	"github.com/almanacdb/almanac/internal/harness/workload"
)

const (
	// overload is the factor by which the load exceeds the saturation point.
	overload = 4
	// maxClients is the upper bound of the search for the saturation point.
	maxClients = 1024
	// minGain is the factor by which throughput must grow when the number of clients doubles. A
	// smaller gain indicates saturation.
	minGain = 1.05
)

// pressureMeasure measures behaviour under overload. It searches for the number of clients that
// saturates the system, then runs overload times as many, and reports the share of peak throughput
// that remains. It measures the peak again just before and after the overload, because the maximum
// found by the search is biased upwards by noise.
func pressureMeasure(s system, a api) measure {
	return measure{system: s, name: "back-pressure, puts by " + string(a),
		run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
			keys, err := c.keys(ctx, a, everywhere, policy{})
			if err != nil {
				return nil, err
			}
			defer closeAll(keys.Stores)
			keys.Op = workload.Put
			runWith := func(clients int) (workload.Tally, error) {
				t, _, err := b.runLoad(ctx, c,
					workload.Load{Clients: clients, Batch: 1, Seed: 1, Request: keys.Request})
				return t, err
			}
			var search saturation
			for clients := 16; !search.over() && clients <= maxClients; clients *= 2 {
				t, err := runWith(clients)
				if err != nil {
					return nil, err
				}
				search.add(clients, t.PerSecond())
			}
			clients := search.found()
			before, err := runWith(clients)
			if err != nil {
				return nil, err
			}
			t, err := runWith(overload * clients)
			if err != nil {
				return nil, err
			}
			// Open loop: requests arrive faster than the system completes them, with enough clients
			// to keep 350 ms of work in flight.
			rate := before.PerSecond()
			open, _, err := b.runLoad(ctx, c, workload.Load{
				Clients: 768 + int(0.35*rate), Rate: overload * rate, Batch: 1, Seed: 1, Request: keys.Request,
			})
			if err != nil {
				return nil, err
			}
			after, err := runWith(clients)
			if err != nil {
				return nil, err
			}
			peak := (before.PerSecond() + after.PerSecond()) / 2
			if t.Ops == 0 || peak == 0 {
				return nil, fmt.Errorf("no operation completed; first error: %v", t.FirstError)
			}
			return figures{
				"clients":    float64(clients),
				"peak":       peak,
				"share":      t.PerSecond() / peak,
				"p99":        t.Quantile(99).Seconds(),
				"refused":    float64(t.Rejected) / float64(t.Ops+t.Rejected+t.Errors),
				"open share": open.PerSecond() / peak,
				"recovered":  after.PerSecond() / rate,
			}, nil
		}}
}

// saturation records the throughput for increasing numbers of clients, to find the saturation
// point.
type saturation struct {
	clients []int
	rates   sample
	flat    int // consecutive steps in which more clients brought no gain
}

func (s *saturation) add(clients int, rate float64) {
	_, best := s.rates.spread()
	if rate < best*minGain {
		s.flat++
	} else {
		s.flat = 0
	}
	s.clients, s.rates = append(s.clients, clients), append(s.rates, rate)
}

// over reports whether the search has passed the peak. That takes two steps without a gain, because
// a single one may be noise.
func (s *saturation) over() bool { return s.flat >= 2 }

// found returns the smallest number of clients whose throughput is within minGain of the peak.
func (s *saturation) found() (clients int) {
	_, peak := s.rates.spread()
	for i, r := range s.rates {
		if r*minGain >= peak {
			return s.clients[i]
		}
	}
	return 0
}
