package main

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
)

// The functions in this file run CronosDB's own load tester against CronosDB and Almanac.

const (
	cronosServer = "cronos-api"
	cronosTester = "cluster_loadtest"

	// These settings, and those in cronos.go, give the load tester's row its workload.
	cronosTopic           = "cluster-loadtest"
	cronosPartitions      = 8
	cronosPublisherEvents = 10_000
)

var cronosPrograms = []string{cronosServer, cronosTester, cronosThroughput}

// checkCronosDB returns an error unless dir has CronosDB's programs.
func checkCronosDB(dir string) error {
	for _, name := range cronosPrograms {
		if _, err := exec.LookPath(filepath.Join(dir, name)); err != nil {
			return fmt.Errorf("-cronosdb must name a directory with the programs %s: %w", cronosPrograms, err)
		}
	}
	return nil
}

// layOutCronosDB keeps CronosDB's defaults for one node. A cluster has the settings of its production
// benchmark, with three synced copies.
func (c *cluster) layOutCronosDB(p programs) error {
	const portsPerNode = 5
	ports, err := localcluster.FreePorts(portsPerNode * c.size)
	if err != nil {
		return err
	}
	address := func(node, n int) string { return fmt.Sprintf("127.0.0.1:%d", ports[portsPerNode*node+n]) }
	var seeds []string
	for i := range c.size {
		seeds = append(seeds, address(i, 2))
	}
	for i := range c.size {
		name := fmt.Sprint("node", i+1)
		dir := filepath.Join(c.dir, name)
		args := []string{
			"-dev", "-node-id", name, "-data-dir", dir, "-raft-dir", filepath.Join(dir, "raft"),
			"-grpc-addr", address(i, 0), "-http-addr", address(i, 1),
		}
		if c.size == 1 {
			args = append(args, "-partition-count", strconv.Itoa(cronosPartitions))
		} else {
			args = append(args, "-cluster", "-cluster-seeds", strings.Join(seeds, ","),
				fmt.Sprint("-cluster-bootstrap=", i == 0), "-cluster-gossip-addr", address(i, 2),
				"-cluster-grpc-addr", address(i, 3), "-cluster-raft-addr", address(i, 4))
			args = append(args, throughputServerFlags...)
		}
		c.endpoints = append(c.endpoints, address(i, 0))
		c.http = append(c.http, address(i, 1))
		c.addProcess(filepath.Join(p.cronosDB, cronosServer), args)
	}
	return nil
}

func (c *cluster) awaitCronosDB(ctx context.Context) error {
	for _, address := range c.http {
		err := until(ctx, func(ctx context.Context) error {
			_, err := get(ctx, "http://"+address+"/health/ready")
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// prepareForCronos gives an Almanac cluster the partitions that CronosDB gets from its flags.
func (c *cluster) prepareForCronos(ctx context.Context, topic string, partitions uint32) error {
	if c.local == nil {
		return nil
	}
	events, done, err := c.topic(ctx, topic, client.TopicOptions{Partitions: partitions})
	if err != nil {
		return err
	}
	defer done()
	settings := almanacv1.NewClusterClient(events.Subscriber.Conn())
	_, err = settings.Set(ctx, &almanacv1.SetRequest{Name: "cronos-partitions", Value: fmt.Sprint(partitions)})
	if err == nil && c.system == packing {
		_, err = settings.Set(ctx, &almanacv1.SetRequest{Name: "cronos-send-batches", Value: "on"})
	}
	return err
}

// cronosTesterMeasure publishes a fixed number of events to one node, however long that takes.
func cronosTesterMeasure(s system) measure {
	run := func(ctx context.Context, b *bench, c *cluster) (figures, error) {
		if err := c.prepareForCronos(ctx, cronosTopic, cronosPartitions); err != nil {
			return nil, err
		}
		report, err := output(ctx, c.dir, filepath.Join(b.programs.cronosDB, cronosTester),
			"-batch", fmt.Sprint("-batch-size=", cronosBatch), "-topic="+cronosTopic, "-allow-duplicate=false",
			fmt.Sprint("-delay=", cronosDelay), fmt.Sprint("-partition-count=", cronosPartitions),
			"-nodes=1", fmt.Sprint("-publishers=", cronosPublishers), fmt.Sprint("-events=", cronosPublisherEvents),
			"-node1-grpc="+c.endpoints[0], "-node1-http="+c.http[0])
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
