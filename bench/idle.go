package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/almanacdb/almanac/client"
)

// idleMeasure measures the CPU time, messages and memory that idle ranges consume with the given
// replication protocol.
func idleMeasure(ranges int, protocol string) measure {
	return measure{system: almanac, name: fmt.Sprintf("%d idle ranges, %s", ranges, protocol),
		run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
			if !pause(ctx, b.idle) {
				return nil, ctx.Err()
			}
			fresh, err := c.measureIdle(ctx, b.idle)
			if err != nil {
				return nil, err
			}
			if err := c.idleRanges(ctx, ranges, protocol); err != nil {
				return nil, err
			}
			if !pause(ctx, b.idle) {
				return nil, ctx.Err()
			}
			f, err := c.measureIdle(ctx, b.idle)
			if err != nil {
				return nil, err
			}
			f["more cpu"], f["more messages"] = f["cpu"]-fresh["cpu"], f["messages"]-fresh["messages"]
			f["memory"] -= fresh["memory"]
			return f, nil
		}}
}

// measureIdle observes an idle cluster for the given duration. It returns the CPU seconds per
// second of an average node, the replication messages per second of all nodes together, and the
// highest resident memory of any node.
func (c *cluster) measureIdle(ctx context.Context, during time.Duration) (figures, error) {
	var cpu, messages [2]float64
	start := time.Now()
	for i := range 2 {
		used, err := c.cpu()
		if err != nil {
			return nil, err
		}
		cpu[i] = used.Seconds()
		if messages[i], err = c.metric(ctx,
			`almanac_transport_messages_total{class="replication",direction="sent"}`); err != nil {
			return nil, err
		}
		if i == 0 && !pause(ctx, during) {
			return nil, ctx.Err()
		}
	}
	took := time.Since(start).Seconds()
	maxBytes, err := c.maxResidentMemory()
	return figures{
		"cpu":      (cpu[1] - cpu[0]) / took / float64(len(c.nodes)),
		"messages": (messages[1] - messages[0]) / took,
		"memory":   float64(maxBytes),
	}, err
}

// metric returns the sum of a series over all nodes.
func (c *cluster) metric(ctx context.Context, series string) (sum float64, err error) {
	for _, address := range c.http {
		text, err := get(ctx, "http://"+address+"/metrics")
		if err != nil {
			return 0, err
		}
		_, rest, ok := strings.Cut(text, "\n"+series+" ")
		if !ok {
			return 0, fmt.Errorf("the node at %s does not export the metric %s", address, series)
		}
		value, _, _ := strings.Cut(rest, "\n")
		n, err := strconv.ParseFloat(value, 64)
		if err != nil {
			return 0, err
		}
		sum += n
	}
	return sum, nil
}

func get(ctx context.Context, url string) (string, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return "", err
	}
	resp, err := http.DefaultClient.Do(request)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	return string(text), err
}

// besideMeasure measures puts to one range while the cluster also has the given number of idle
// ranges.
func besideMeasure(idle int) measure {
	m := putMeasure(almanac, ownAPI, everywhere, 64)
	puts := m.run
	m.name += fmt.Sprintf(", %d idle ranges", idle)
	m.run = func(ctx context.Context, b *bench, c *cluster) (figures, error) {
		if err := c.idleRanges(ctx, idle, "raft"); err != nil {
			return nil, err
		}
		return puts(ctx, b, c)
	}
	return m
}

// idleRanges creates the given number of ranges, by creating topics with one range per node.
func (c *cluster) idleRanges(ctx context.Context, ranges int, protocol string) error {
	a, err := client.Open(ctx, client.Options{Endpoints: c.endpoints})
	if err != nil {
		return err
	}
	defer func() { _ = a.Close() }()
	const callers = 8
	failed := make(chan error, callers)
	var wg sync.WaitGroup
	for i := range callers {
		wg.Go(func() {
			for n := i; n < ranges/nodes; n += callers {
				if _, err := a.Events.CreateTopic(ctx, fmt.Sprintf("idle-%d", n),
					client.TopicOptions{Partitions: nodes, Protocol: protocol}); err != nil {
					failed <- err
					return
				}
			}
		})
	}
	wg.Wait()
	close(failed)
	return <-failed
}
