package main

import (
	"context"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/harness/workload"
)

// The command saturation measures the successful calls of three nodes with capped links, as the
// callers grow to many times the number that fills those links. A point's size is that factor.
const saturationCommand = "saturation"

const (
	// A collapse takes a while, because calls must first time out.
	saturationWarmup   = 10 * time.Second
	saturationDuration = 15 * time.Second

	separateClients = 30
	maxCallerFactor = 30
)

var (
	callerFactors       = []int{1, 3, 10, maxCallerFactor}
	saturationWorkloads = []string{"puts", "jobs", "reads", "etcd"}

	// The only number of clients of each series just fills the links.
	oneClientPuts   = &series{work: putsWork, variant: "Almanac", clients: []int{16}}
	manyClientsPuts = &series{work: putsWork, variant: "30 clients", clients: []int{30}}
	etcdAPIPuts     = &series{work: putsWork, variant: "etcd's API", clients: []int{8}}
	etcdOwnPuts     = &series{work: putsWork, variant: "etcd", clients: []int{8}}
	oneClientJobs   = &series{work: jobsWork, variant: "Almanac", clients: []int{24}}
	oneClientReads  = &series{work: readsWork, variant: "chain", clients: []int{48}}
	etcdOwnReads    = &series{work: readsWork, variant: "etcd", clients: []int{48}}

	saturationSeries = []*series{
		oneClientPuts, manyClientsPuts, etcdAPIPuts, etcdOwnPuts, oneClientJobs, oneClientReads, etcdOwnReads,
	}
)

// keyLoad is a series of puts or gets.
type keyLoad struct {
	workload string // the name that selects it
	series   *series
	api      api
	where    where
	in       policy
	op       workload.Op
	clients  int
}

// saturationLoads are the loads of one run, and the factors by which it multiplies their callers.
type saturationLoads struct {
	almanac, etcd []keyLoad
	factors       []int
}

var (
	oneChain = policy{protocol: "chain", replicas: nodes, keys: 1}

	oneClientPutsLoad = keyLoad{"puts", oneClientPuts, ownAPI, asShared, sharded, workload.Put, 1}
	etcdOwnPutsLoad   = keyLoad{"etcd", etcdOwnPuts, etcdAPI, atLeader, policy{keys: sharded.keys}, workload.Put, 1}

	allSaturationLoads = saturationLoads{
		almanac: []keyLoad{
			oneClientPutsLoad,
			{"puts", manyClientsPuts, ownAPI, asShared, sharded, workload.Put, separateClients},
			{"reads", oneClientReads, ownAPI, asShared, oneChain, workload.Get, 1},
			// This load comes last, because it can leave a follower that must catch up.
			{"puts", etcdAPIPuts, etcdAPI, atLeader, policy{keys: sharded.keys}, workload.Put, 1},
		},
		etcd: []keyLoad{
			{"etcd", etcdOwnReads, etcdAPI, everywhere, policy{keys: 1}, workload.Get, 1},
			etcdOwnPutsLoad,
		},
		factors: callerFactors,
	}
)

func (l saturationLoads) run(g *growth, ctx context.Context) error {
	if err := g.saturateAlmanac(ctx, l); err != nil {
		return err
	}
	if !g.selected("etcd") {
		return nil
	}
	c, err := g.startEtcd(ctx, nodes)
	if err != nil {
		return err
	}
	defer c.stop()
	return g.saturateKeys(ctx, c, l.etcd, l.factors)
}

func (g *growth) saturateAlmanac(ctx context.Context, l saturationLoads) error {
	c := &growingCluster{}
	defer c.stop()
	if err := c.start(ctx, g.programs, g.dir, g.network); err != nil {
		return err
	}
	if _, err := g.awaitPlacement(ctx, c, sharded.String(), ""); err != nil {
		return err
	}
	if g.selected("jobs") {
		if err := g.saturateJobs(ctx, &c.cluster, l.factors); err != nil {
			return err
		}
	}
	return g.saturateKeys(ctx, &c.cluster, l.almanac, l.factors)
}

func (g *growth) saturateJobs(ctx context.Context, c *cluster, factors []int) error {
	queue, err := openAckedQueue(ctx, c.endpoints)
	if err != nil {
		return err
	}
	defer queue.close()
	return g.multiplyCallers(ctx, c, oneClientJobs, factors, queue.request)
}

func (g *growth) saturateKeys(ctx context.Context, c *cluster, loads []keyLoad, factors []int) error {
	for _, l := range loads {
		if !g.selected(l.workload) {
			continue
		}
		keys, err := l.open(ctx, c)
		if err == nil {
			err = g.multiplyCallers(ctx, c, l.series, factors, keys.Request)
		}
		closeAll(keys.Stores)
		if err != nil {
			return fmt.Errorf("measuring %s: %w", l.series, err)
		}
	}
	return nil
}

// open connects the clients. The caller must close their stores even if it fails.
func (l keyLoad) open(ctx context.Context, c *cluster) (keys workload.Keys, err error) {
	for range l.clients {
		earlier := keys.Stores
		keys, err = c.keys(ctx, l.api, l.where, l.in)
		keys.Stores = append(earlier, keys.Stores...)
		if err != nil {
			return keys, err
		}
	}
	keys.Op = l.op
	keys.Values = workload.NewFiller(1, cappedValueSize)
	if l.op == workload.Get {
		err = keys.Fill(ctx, 1, 1, io.Discard)
	}
	return keys, err
}

func (g *growth) multiplyCallers(ctx context.Context, c *cluster, s *series, factors []int, r requests) error {
	g.logf("  %s", s)
	for _, factor := range factors {
		levels, err := g.repeatLoads(ctx, c, []int{factor * s.clients[0]}, g.load(r))
		if err != nil {
			return err
		}
		g.results.points = append(g.results.points, point{series: s, size: factor, levels: levels})
	}
	return nil
}

func (r *growthResults) saturationTable() string {
	heading := []string{"work", "callers at 1×"}
	for _, factor := range callerFactors {
		heading = append(heading, strconv.Itoa(factor)+"×")
	}
	var rows [][]string
	for _, s := range saturationSeries {
		points := r.of(s)
		if len(points) < len(callerFactors) {
			continue
		}
		row := []string{s.String(), strconv.Itoa(s.clients[0])}
		for _, p := range points {
			row = append(row, perSecond.write(p.rate()))
		}
		rows = append(rows, row)
	}
	var b strings.Builder
	writeTable(&b, rows, heading...)
	r.writeWarnings(&b)
	return b.String()
}

func (r *growthResults) saturationChart() string {
	var panels []panel
	for _, work := range []string{putsWork, jobsWork, readsWork} {
		p := r.panel(saturationSeries, work, "callers, as a multiple of a full load")
		p.sizes = callerFactors
		p.scale(0)
		panels = append(panels, p)
	}
	return drawChart(panels, "Successful calls by the offered load, with capped links", capsSentence())
}
