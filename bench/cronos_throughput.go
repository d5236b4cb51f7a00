package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// The functions in this file run CronosDB's production benchmark against CronosDB and Almanac. It
// publishes batches with IDs, while one group acks every event.

const (
	cronosThroughput     = "cronos-throughput"
	throughputTopic      = "peak" // fixed by the program
	throughputPartitions = 3
	throughputPublishers = 4
)

// throughputServerFlags are the settings with which CronosDB measures itself.
var throughputServerFlags = []string{
	"-cluster-expected-nodes=3", fmt.Sprint("-partition-count=", throughputPartitions), "-replication-factor=3",
	"-min-insync-replicas=2", "-fsync-mode=batch", "-flush-interval=2", "-segment-size=16777216",
	"-bloom-capacity=1000000", "-compaction-interval=2s", "-backup-interval=0", "-max-ready-queue=30000",
	"-max-in-flight=10000", "-tracing-enabled=false",
}

func throughputName(batch int) string {
	return fmt.Sprintf("CronosDB's production benchmark, batches of %d", batch)
}

func cronosThroughputMeasure(s system, batch int) measure {
	run := func(ctx context.Context, b *bench, c *cluster) (figures, error) {
		if err := c.prepareForCronos(ctx, throughputTopic, throughputPartitions); err != nil {
			return nil, err
		}
		var named []string
		for i, address := range c.endpoints {
			named = append(named, fmt.Sprintf("node%d=%s", i+1, address))
		}
		_, err := output(ctx, c.dir, filepath.Join(b.programs.cronosDB, cronosThroughput), "-dir="+c.dir, "-seconds=5",
			fmt.Sprintf("-plan=%d:%d", batch, throughputPublishers), "-nodes="+strings.Join(named, ","))
		if err != nil {
			return nil, err
		}
		report, err := os.ReadFile(filepath.Join(c.dir, "results.json"))
		if err != nil {
			return nil, err
		}
		rate, err := parseThroughputReport(report)
		return figures{"rate": rate}, err
	}
	return measure{system: s, name: throughputName(batch), run: run}
}

// parseThroughputReport returns the median of the delivered events per second. The program runs
// three trials, and exits with 0 if any of them is valid.
func parseThroughputReport(report []byte) (float64, error) {
	var trials []struct {
		Rate  float64 `json:"accounted_events_per_second"`
		Valid bool    `json:"valid"`
	}
	if err := json.Unmarshal(report, &trials); err != nil {
		return 0, err
	}
	var rates []float64
	for _, trial := range trials {
		if !trial.Valid {
			return 0, errors.New("a trial has had errors, or has missed events")
		}
		rates = append(rates, trial.Rate)
	}
	if len(rates) == 0 {
		return 0, errors.New("the benchmark has run no trial")
	}
	slices.Sort(rates)
	return rates[len(rates)/2], nil
}
