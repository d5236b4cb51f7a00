package main

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
)

// The functions in this file run CronosDB's own load tester against CronosDB and Almanac.

const (
	cronosServer = "cronos-api"
	cronosTester = "cluster_loadtest"

	// These are the settings of CronosDB's "make loadtest-batch".
	cronosTopic           = "cluster-loadtest"
	cronosPartitions      = 8
	cronosPublisherEvents = 10_000
)

// checkCronosDB returns an error unless dir has CronosDB's programs.
func checkCronosDB(dir string) error {
	for _, name := range []string{cronosServer, cronosTester} {
		if _, err := exec.LookPath(filepath.Join(dir, name)); err != nil {
			return fmt.Errorf("-cronosdb must name a directory with the programs %s and %s: %w",
				cronosServer, cronosTester, err)
		}
	}
	return nil
}

// layOutCronosDB keeps CronosDB's defaults: it stores one copy, and acknowledges before it syncs.
func (c *cluster) layOutCronosDB(p programs) error {
	var seed string
	for i := range c.size {
		ports, err := localcluster.FreePorts(5)
		if err != nil {
			return err
		}
		address := func(n int) string { return fmt.Sprintf("127.0.0.1:%d", ports[n]) }
		name := fmt.Sprint("node", i+1)
		dir := filepath.Join(c.dir, name)
		args := []string{
			"-node-id", name, "-data-dir", dir, "-raft-dir", filepath.Join(dir, "raft"),
			"-partition-count", strconv.Itoa(cronosPartitions), "-grpc-addr", address(0), "-http-addr", address(1),
		}
		if c.size > 1 {
			args = append(args, "-cluster", "-cluster-seeds", seed,
				"-cluster-gossip-addr", address(2), "-cluster-grpc-addr", address(3), "-cluster-raft-addr", address(4))
		}
		if i == 0 {
			seed = address(2)
		}
		c.endpoints = append(c.endpoints, address(0))
		c.http = append(c.http, address(1))
		c.addProcess(filepath.Join(p.cronosDB, cronosServer), args)
	}
	return nil
}

// formCronosDB starts one node after the other, because a node that cannot reach its seed at once
// runs alone.
func (c *cluster) formCronosDB(ctx context.Context) error {
	for i, address := range c.http {
		if err := c.nodes[i].Start(); err != nil {
			return err
		}
		err := until(ctx, func(ctx context.Context) error {
			_, err := get(ctx, "http://"+address+"/health")
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// cronosTesterMeasure publishes a fixed number of events, however long that takes.
func cronosTesterMeasure(s system) measure {
	run := func(ctx context.Context, b *bench, c *cluster) (figures, error) {
		if c.local != nil {
			_, done, err := c.topic(ctx, cronosTopic, client.TopicOptions{Partitions: cronosPartitions})
			if err != nil {
				return nil, err
			}
			done()
		}
		args := []string{
			"-batch", fmt.Sprint("-batch-size=", cronosBatch), "-topic=" + cronosTopic,
			fmt.Sprint("-nodes=", c.size), fmt.Sprint("-publishers=", cronosPublishers/c.size),
			fmt.Sprint("-events=", cronosPublisherEvents),
		}
		for i := range c.size {
			args = append(args,
				fmt.Sprintf("-node%d-grpc=%s", i+1, c.endpoints[i]), fmt.Sprintf("-node%d-http=%s", i+1, c.http[i]))
		}
		report, err := output(ctx, c.dir, filepath.Join(b.programs.cronosDB, cronosTester), args...)
		if err != nil {
			return nil, err
		}
		rate, err := parseCronosReport(report, cronosPublishers*cronosPublisherEvents)
		return figures{"rate": rate}, err
	}
	return measure{system: s, name: "CronosDB's load tester", run: run}
}

var cronosTotals = regexp.MustCompile(`(?s)Total Published: +(\d+).*Throughput: +(\d+)`)

// parseCronosReport returns the events per second. The tester exits with 0 even if its requests
// fail, so this checks that it has published all events.
func parseCronosReport(report string, events int) (float64, error) {
	m := cronosTotals.FindStringSubmatch(report)
	if m == nil {
		return 0, errors.New("the load tester has printed no totals")
	}
	if m[1] != strconv.Itoa(events) {
		return 0, fmt.Errorf("the load tester has published only %s of %d events", m[1], events)
	}
	return strconv.ParseFloat(m[2], 64)
}
