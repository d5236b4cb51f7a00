package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
)

const group = "workers"

// load prepares a trial's data, and returns the actors that run during the measurement.
type load func(context.Context, *trial) ([]actor, error)

// actor is one client. An error before the end of its context fails the trial.
type actor func(context.Context) error

// trial runs one load on a new node.
type trial struct {
	node    *localcluster.Node
	client  *client.Client
	http    *httpClient
	backlog float64 // if not 0, the measurement ends once this much work is done
	finish  context.CancelFunc

	mu   sync.Mutex
	work float64
}

// outcome holds the figures of a trial.
type outcome struct {
	work                           float64 // in the row's unit
	elapsed, cpu, calmDelay        time.Duration
	peakMiB, refused, calmRestarts int64
}

func (o outcome) rate() float64   { return o.work / o.elapsed.Seconds() }
func (o outcome) costMS() float64 { return 1000 * o.cpu.Seconds() / o.work }

func runTrial(ctx context.Context, l load, memoryMiB int, length time.Duration) (o outcome, err error) {
	ctx, cancel := context.WithTimeout(ctx, length+5*time.Minute)
	defer cancel()
	dir, err := os.MkdirTemp("", "almanac-overload")
	if err != nil {
		return o, err
	}
	defer os.RemoveAll(dir)
	memory := fmt.Sprint(memoryMiB, "MiB")
	cluster, err := localcluster.New(localcluster.Options{Binary: *binary, Dir: dir, Nodes: 1, Memory: memory})
	if err != nil {
		return o, err
	}
	t := &trial{node: cluster.Nodes[0], http: newHTTPClient(cluster.Nodes[0].HTTP)}
	if err := t.node.Start(); err != nil {
		return o, err
	}
	defer t.node.Kill()
	t.client, err = cluster.Form(ctx, client.Open)
	if err != nil {
		return o, err
	}
	defer t.client.Close()

	actors, err := l(ctx, t)
	if err != nil {
		return o, err
	}
	calm, err := startCalmQueue(ctx, t)
	if err != nil {
		return o, err
	}
	o, err = t.measure(ctx, actors, length)
	if err != nil {
		return o, err
	}
	err = calm.stop(&o)
	return o, err
}

func (t *trial) measure(ctx context.Context, actors []actor, length time.Duration) (o outcome, err error) {
	cpuBefore, _, err := usage(t.node.PID())
	if err != nil {
		return o, err
	}
	began := time.Now()
	// A deadline would reach the node, which would then fail the last calls.
	ctx, t.finish = context.WithCancel(ctx)
	defer time.AfterFunc(length, t.finish).Stop()
	running, ctx := errgroup.WithContext(ctx)
	for _, a := range actors {
		running.Go(func() error {
			if err := a(ctx); ctx.Err() == nil {
				return err
			}
			return nil
		})
	}
	<-ctx.Done()
	o.elapsed = time.Since(began)
	o.refused = t.http.refused.Load()
	t.mu.Lock()
	o.work = t.work
	t.mu.Unlock()
	o.cpu, o.peakMiB, err = usage(t.node.PID())
	o.cpu -= cpuBefore
	return o, errors.Join(err, running.Wait())
}

// count records completed work.
func (t *trial) count(work float64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.work += work
	if t.backlog > 0 && t.work >= t.backlog {
		t.finish()
	}
}

// connect opens another client, which closes with ctx.
func (t *trial) connect(ctx context.Context) (*client.Client, error) {
	c, err := client.Open(ctx, client.Options{Endpoints: []string{t.node.Address}})
	if err == nil {
		context.AfterFunc(ctx, func() { _ = c.Close() })
	}
	return c, err
}

func (t *trial) createQueue(ctx context.Context, topic string, policy *almanacv1.GroupPolicy) error {
	if _, err := t.client.Events.CreateTopic(ctx, topic, client.TopicOptions{}); err != nil {
		return err
	}
	_, err := t.client.Groups.Create(ctx, &almanacv1.GroupsCreateRequest{Topic: topic, Group: group, Policy: policy})
	return err
}

func workOptions(topic string, slots int) client.WorkOptions {
	return client.WorkOptions{
		SubscribeOptions: client.SubscribeOptions{Topic: topic, Group: group},
		Concurrency:      slots, StopTimeout: time.Millisecond,
	}
}

// usage returns the CPU time and the peak resident memory of a process.
func usage(pid int) (cpu time.Duration, peakMiB int64, err error) {
	stat, statErr := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	status, statusErr := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err := errors.Join(statErr, statusErr); err != nil {
		return 0, 0, fmt.Errorf("the node is not running: %w", err)
	}
	_, afterName, _ := strings.Cut(string(stat), ") ")
	_, peak, _ := strings.Cut(string(status), "VmHWM:")
	var userTicks, systemTicks, peakKiB int64
	_, statErr = fmt.Sscan(strings.Join(strings.Fields(afterName)[11:], " "), &userTicks, &systemTicks)
	_, statusErr = fmt.Sscan(peak, &peakKiB)
	const tick = 10 * time.Millisecond
	return time.Duration(userTicks+systemTicks) * tick, peakKiB >> 10, errors.Join(statErr, statusErr)
}
