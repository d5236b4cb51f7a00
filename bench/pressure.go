package main

import (
	"context"
	"fmt"

	"github.com/almanacdb/almanac/internal/harness/workload"
)

const (
	// overload says how many times more clients are used than saturate the system.
	overload = 4
	// maxClients is where the search for saturation ends.
	maxClients = 1024
	// minGain is how much more twice the clients must do. Otherwise the system is saturated.
	minGain = 1.05
)

// pressureMeasure looks for the number of clients that saturates a system. Then it uses
// overload times as many and measures how much of the peak is left. It measures the peak again
// with the saturating number, just before and after, because the highest rate of the search is
// also the luckiest.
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
				t, _, err := b.runLoad(ctx, c, workload.Load{Clients: clients, Batch: 1, Seed: 1, Request: keys.Request})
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
			// Requests arrive faster than the system completes them, and 350 ms of work can be in
			// flight.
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
				return nil, fmt.Errorf("nothing was done, the first error: %v", t.FirstError)
			}
			return figures{
				"clients":    float64(clients),
				"peak":       peak,
				"share":      t.PerSecond() / peak,
				"p99":        t.Quantile(99).Seconds(),
				"refused":    float64(t.Refused) / float64(t.Ops+t.Refused+t.Errors),
				"open share": open.PerSecond() / peak,
				"recovered":  after.PerSecond() / rate,
			}, nil
		}}
}

// saturation collects the rates for growing numbers of clients.
type saturation struct {
	clients []int
	rates   sample
	flat    int // how many times in a row more clients brought no gain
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

// over says whether the peak has certainly passed. A single step without a gain may be noise.
func (s *saturation) over() bool { return s.flat >= 2 }

// found returns the smallest number of clients that comes near the peak.
func (s *saturation) found() (clients int) {
	_, peak := s.rates.spread()
	for i, r := range s.rates {
		if r*minGain >= peak {
			return s.clients[i]
		}
	}
	return 0
}
