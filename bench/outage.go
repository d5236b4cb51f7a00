package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

// chain3 is the policy of a keyspace with chains of three replicas.
var chain3 = policy{protocol: "chain", replicas: 3}

// outageKind describes how a replica of a chain fails.
type outageKind struct {
	name     string
	position int  // position in the chain; 0 is the head
	graceful bool // send SIGTERM instead of SIGKILL
	restart  bool // restart the node immediately
}

// nthOutageKind returns the kind of the nth outage. It cycles through five kinds.
func nthOutageKind(n int) outageKind {
	round := n / 5
	return []outageKind{
		{name: "head", position: 0}, {name: "middle", position: 1}, {name: "tail", position: 2},
		{name: "stop", position: round % nodes, graceful: true},
		{name: "restart", position: (round + 1) % nodes, restart: true},
	}[n%5]
}

// outageMeasure makes replicas of a chain fail. It reports the longest gap between successful
// responses for writes, for reads at the surviving replicas, and for reads of the key that is being
// written.
func outageMeasure() measure {
	return measure{system: almanac, name: "chain replica failures",
		run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
			o, err := c.newOutage(ctx)
			if err != nil {
				return nil, err
			}
			defer o.close()
			found := make(figures)
			for n := range b.kills {
				if !pause(ctx, b.settle) {
					return nil, ctx.Err()
				}
				what, gaps, err := o.fail(ctx, nthOutageKind(n))
				if err != nil {
					return nil, fmt.Errorf("outage %d, %s: %w", n+1, what, err)
				}
				b.logf("    outage %d, %s: %s", n+1, what, gaps)
				for of, gap := range gaps {
					found[what+" "+of] = max(found[what+" "+of], gap)
				}
			}
			return found, nil
		}}
}

// outage holds the client and the probes for measuring replica failures in one chain.
type outage struct {
	*cluster
	client   *client.Client
	writes   *probe
	reads    []*probe // one per node; each reads a key that is not being written
	hot      []*probe // one per node; each reads the key that is being written
	cleanups []func()
}

func (c *cluster) newOutage(ctx context.Context) (o *outage, err error) {
	o = &outage{cluster: c}
	defer func() {
		if err != nil {
			o.close()
		}
	}()
	if o.client, err = client.Open(ctx, client.Options{Endpoints: c.endpoints}); err != nil {
		return o, err
	}
	o.cleanups = append(o.cleanups, func() { _ = o.client.Close() })
	writes, end, err := c.keyProbe(ctx, ownAPI, chain3)
	if err != nil {
		return o, err
	}
	o.writes, o.cleanups = writes, append(o.cleanups, end)
	keys, err := c.keys(ctx, ownAPI, atGateways, chain3)
	if err != nil {
		return o, err
	}
	o.cleanups = append(o.cleanups, func() { closeAll(keys.Stores) })
	if err := keys.Stores[0].Put(ctx, [][]byte{workload.Key(1)}, keys.Values.Value(0)); err != nil {
		return o, err
	}
	for i, s := range keys.Stores {
		get := func(key int) *probe {
			return &probe{what: fmt.Sprintf("a get at node %d", i+1), send: []func(context.Context) error{
				func(ctx context.Context) error { return s.Get(ctx, [][]byte{workload.Key(key)}) },
			}}
		}
		o.hot, o.reads = append(o.hot, get(0)), append(o.reads, get(1))
	}
	return o, nil
}

func (o *outage) close() {
	for _, end := range o.cleanups {
		end()
	}
}

// fail stops the node of one chain replica and restarts it afterwards. It returns the longest gaps,
// in seconds. An outage of the system range's leader is reported under a separate name, because the
// chain then also has to wait for that range to elect a new leader.
func (o *outage) fail(ctx context.Context, w outageKind) (what string, gaps figures, err error) {
	what = w.name
	// Allow extra time, because a replica that has failed repeatedly must wait a minute before it
	// may rejoin.
	ctx, cancel := context.WithTimeout(ctx, 2*failoverTimeout)
	defer cancel()
	victim, err := o.member(ctx, w.position)
	if err != nil {
		return what, nil, err
	}
	_, system, err := o.leaders(ctx)
	if err != nil {
		return what, nil, err
	}
	switch {
	case o.endpoints[victim] != system:
	case w.graceful:
		what = "stop system"
	case !w.restart:
		what = "system"
	}
	others := func(all []*probe) []*probe { return slices.Delete(slices.Clone(all), victim, victim+1) }
	reads, hot := others(o.reads), others(o.hot)
	node, start := o.nodes[victim], time.Duration(0)
	var failed error
	err = injectFault(ctx, slices.Concat([]*probe{o.writes}, reads, hot), func() {
		if w.graceful {
			failed = node.Stop(ctx)
		} else {
			node.Kill()
		}
		if w.restart && failed == nil {
			start, failed = startTime(ctx, node, o.http[victim])
		}
	})
	if err = errors.Join(err, failed); err != nil {
		return what, nil, err
	}
	gaps = figures{"writes": o.writes.longest().Seconds(), "start": start.Seconds()}
	for i := range reads {
		gaps["reads"], gaps["hot"] = max(gaps["reads"], reads[i].longest().Seconds()), max(gaps["hot"],
			hot[i].longest().Seconds())
	}
	gaps["beyond start"] = gaps["writes"] - gaps["start"]
	if err := node.Start(); err != nil {
		return what, nil, err
	}
	return what, gaps, o.await(ctx)
}

// member waits until all replicas of the chain are serving, and returns the index of the node at
// the given position in the chain.
func (o *outage) member(ctx context.Context, place int) (index int, err error) {
	return index, until(ctx, func(ctx context.Context) error {
		now, err := o.client.Cluster.Chains(ctx, 0, chain3.String(), "")
		if err != nil {
			return err
		}
		serving := func(m *almanacv1.ChainMember) bool { return m.GetRole() == "serving" && m.GetWhy() == "" }
		if len(now) != 1 || now[0].GetState() != "serving" || len(now[0].GetMembers()) != nodes ||
			!all(now[0].GetMembers(), serving) {
			return fmt.Errorf("not all replicas of the chain are serving: %v", now)
		}
		index, err = o.indexOf(ctx, o.client, now[0].GetMembers()[place].GetNodeId())
		return err
	})
}

func all[T any](list []T, holds func(T) bool) bool {
	return !slices.ContainsFunc(list, func(t T) bool { return !holds(t) })
}

// indexOf returns the index of the node with the given ID.
func (c *cluster) indexOf(ctx context.Context, a *client.Client, id uint64) (int, error) {
	list, err := a.Cluster.Nodes(ctx)
	if err != nil {
		return 0, err
	}
	for _, n := range list {
		if i := slices.Index(c.endpoints, n.GetAddress()); n.GetNodeId() == id && i >= 0 {
			return i, nil
		}
	}
	return 0, fmt.Errorf("node %d is unknown", id)
}

// downtime is how long returnMeasure keeps a replica down.
const downtime = 30 * time.Second

// returnMeasure measures how quickly a chain replica catches up. Clients write 1,000 keys per
// second while the replica is down. The result is the time from the node's first heartbeat after
// the restart until the replica serves again, and the number of snapshots that the node needed.
func returnMeasure() measure {
	return measure{system: almanac, name: "chain replica rejoins",
		run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
			o, err := c.newOutage(ctx)
			if err != nil {
				return nil, err
			}
			defer o.close()
			victim, err := o.member(ctx, 1)
			if err != nil {
				return nil, err
			}
			keys, err := c.keys(ctx, ownAPI, everywhere, chain3)
			if err != nil {
				return nil, err
			}
			defer closeAll(keys.Stores)
			keys.Op = workload.Put
			writing, end := context.WithCancel(ctx)
			var work sync.WaitGroup
			defer work.Wait()
			defer end()
			work.Go(func() {
				_, _ = workload.Load{
					Clients: 64, Batch: 1, Rate: 1000, Seed: 1, Request: keys.Request,
				}.Run(writing, io.Discard)
			})
			node := c.nodes[victim]
			snapshots := func() int { return strings.Count(node.LogTail(1<<20), "installed a snapshot") }
			before := snapshots() // snapshots installed while the cluster was formed
			node.Kill()
			if !pause(ctx, downtime) {
				return nil, ctx.Err()
			}
			if err := node.Start(); err != nil {
				return nil, err
			}
			within, cancel := context.WithTimeout(ctx, failoverTimeout)
			defer cancel()
			if err := until(within, func(ctx context.Context) error { return o.checkAlive(ctx, victim) }); err != nil {
				return nil, err
			}
			reported := time.Now()
			if _, err := o.member(within, 1); err != nil {
				return nil, err
			}
			return figures{"serving": time.Since(reported).Seconds(), "snapshots": float64(snapshots() - before)}, nil
		}}
}

// checkAlive returns an error unless placement considers the node with the given index alive.
func (o *outage) checkAlive(ctx context.Context, index int) error {
	list, err := o.client.Cluster.Nodes(ctx)
	if err != nil {
		return err
	}
	for _, n := range list {
		if n.GetAddress() == o.endpoints[index] && n.GetAlive() {
			return nil
		}
	}
	return errors.New("placement has not received a heartbeat from the node")
}
