package main

import (
	"context"
	"fmt"
	"math"
	"strconv"
	"strings"

	"github.com/almanacdb/almanac/internal/harness/workload"
)

// headlineCallers is the same for all rows with single calls, so that readers can compare those.
const headlineCallers = 64

// headline lists the measures and the rows of the table of main results.
type headline struct {
	phases []phase
	rows   []headlineRow
}

// headlineRow compares one figure of Almanac with that of a peer.
type headlineRow struct {
	title          string
	callers, nodes int
	unit           unit
	ours           ref
	peer           string // empty if there is nothing to compare with
	theirs         ref
}

func newHeadline(withCronosDB bool) *headline {
	h := &headline{}
	h.keys()
	h.events()
	if withCronosDB {
		h.cronosDB()
	}
	h.nodeJS()
	h.overload()
	return h
}

// compareRates adds a row for the figure "rate" of two measures.
func (h *headline) compareRates(title string, callers, nodes int, ours *measure, peer string, theirs *measure) {
	h.rows = append(h.rows, headlineRow{
		title: title, callers: callers, nodes: nodes, unit: perSecond,
		ours: ours.as("rate"), peer: peer, theirs: theirs.as("rate"),
	})
}

func (h *headline) keys() {
	const callers = headlineCallers
	ph := phase{name: "keys"}
	compare := func(title string, ours measure, theirs *measure) {
		h.compareRates(title, callers, nodes, ph.add(ours), "etcd", theirs)
	}
	// etcd is faster if its clients send their puts directly to the leader, as Almanac's client does.
	compare("puts through Almanac's Go client", putMeasure(almanac, ownAPI, everywhere, callers),
		ph.add(putMeasure(etcd, etcdAPI, atLeader, callers)))
	compare("puts through etcd's client", putMeasure(almanac, etcdAPI, everywhere, callers),
		ph.add(putMeasure(etcd, etcdAPI, everywhere, callers)))

	etcdGets := ph.add(getMeasure(etcd, etcdAPI, everywhere, callers))
	compare("gets through Almanac's Go client", getMeasure(almanac, ownAPI, everywhere, callers), etcdGets)
	compare("gets through etcd's client", getMeasure(almanac, etcdAPI, everywhere, callers), etcdGets)

	twoRanges := policy{protocol: "raft", replicas: nodes, ranges: 2, keys: lowContentionKeys}
	compare("transactions over two ranges",
		keysMeasure(almanac, ownAPI, everywhere, twoRanges, workload.Transfer, callers),
		ph.add(keysMeasure(etcd, etcdAPI, everywhere, policy{keys: lowContentionKeys}, workload.Transfer, callers)))
	h.phases = append(h.phases, ph)
}

func (h *headline) events() {
	const publishers, batch = 30, 100
	ph := phase{name: "events"}
	// Lateness comes first, because the compactions after the other load would disturb it.
	late := ph.add(failIfEarlyOrMissing(latenessMeasure(almanac, "raft")))
	ours := ph.add(deliverMeasure(almanac, publishers, batch))
	theirs := ph.add(deliverMeasure(nats, publishers, batch))
	title := fmt.Sprintf("events published in batches of %d, delivered and acked", batch)
	h.compareRates(title, publishers, nodes, ours, "NATS JetStream", theirs)

	title = fmt.Sprintf("lateness of %s events a second, ", thousands(lateEvents/lateOver.Seconds()))
	for _, quantile := range []struct{ name, figure string }{{"median", "p50"}, {"p99", "p99"}} {
		h.rows = append(h.rows, headlineRow{
			title: title + quantile.name, callers: latePublishers, nodes: nodes, unit: seconds,
			ours: late.as(quantile.figure),
		})
	}
	h.phases = append(h.phases, ph)
}

// failIfEarlyOrMissing checks two figures of a lateness measure that the table does not show.
func failIfEarlyOrMissing(m measure) measure {
	run := m.run
	m.run = func(ctx context.Context, b *bench, c *cluster) (figures, error) {
		found, err := run(ctx, b, c)
		if err == nil && (found["early"] > 0 || found["missing"] > 0) {
			return nil, fmt.Errorf("%.0f events were early, and %.0f are missing", found["early"], found["missing"])
		}
		return found, err
	}
	return m
}

func (h *headline) cronosDB() {
	ph := phase{name: "CronosDB"}
	h.compareRates("CronosDB's load tester", cronosPublishers, 1,
		ph.add(cronosTesterMeasure(oneNode)), "CronosDB", ph.add(cronosTesterMeasure(oneCronosDB)))
	h.phases = append(h.phases, ph)
	// Each size needs new clusters, because the program uses the same message IDs in every run.
	for _, batch := range []int{100, 1000} {
		name := throughputName(batch)
		ph := phase{name: name}
		theirs := ph.add(cronosThroughputMeasure(cronosDB, batch))
		h.compareRates(name, throughputPublishers, nodes,
			ph.add(cronosThroughputMeasure(almanac, batch)), "CronosDB", theirs)
		h.compareRates(name+", with `cronos-send-batches`", throughputPublishers, nodes,
			ph.add(cronosThroughputMeasure(packing, batch)), "CronosDB", theirs)
		h.phases = append(h.phases, ph)
	}
}

func (h *headline) nodeJS() {
	ph := phase{name: "Node.js"}
	h.compareRates("transactions with a key and a job, from Node.js", headlineCallers, 1,
		ph.add(clientMeasure("typescript", "transaction")), "pg-boss", ph.add(clientMeasure("pg-boss", "transaction")))
	h.compareRates("workflows of three steps, from Node.js", headlineCallers, 1,
		ph.add(clientMeasure("workflow", "steps")), "Restate", ph.add(clientMeasure("restate", "steps")))
	h.compareRates("jobs enqueued from Node.js", 1, 1,
		ph.add(clientMeasure("typescript", "lone-enqueue")), "BullMQ", ph.add(clientMeasure("bullmq", "lone-enqueue")))
	h.phases = append(h.phases, ph)
}

func (h *headline) overload() {
	ph := phase{name: "overload", once: true}
	m := ph.add(overloadMeasure())
	h.rows = append(h.rows, headlineRow{
		title:   fmt.Sprintf("rate of puts that is kept with %d times the callers that fill the links", maxCallerFactor),
		callers: maxCallerFactor * oneClientPuts.clients[0], nodes: nodes, unit: share,
		ours: m.as(oneClientPuts.variant), peer: "etcd", theirs: m.as(etcdOwnPuts.variant),
	})
	h.phases = append(h.phases, ph)
}

func (h *headline) table(samples map[ref]sample) string {
	var b strings.Builder
	b.WriteString("\n| workload | callers | nodes | Almanac | peer | Almanac ÷ peer |\n|---|--:|--:|--:|---|--:|\n")
	for _, r := range h.rows {
		cells := r.cells(samples[r.ours], samples[r.theirs])
		fmt.Fprintf(&b, "| %s |\n", strings.Join(cells, " | "))
	}
	return b.String()
}

func (r headlineRow) cells(ours, theirs sample) []string {
	var peer, ratio string
	if r.peer != "" {
		peer = r.peer + ": " + r.format(theirs)
	}
	if len(ours) > 0 && len(theirs) > 0 {
		ratio = fmt.Sprintf("%.2f", ours.median()/theirs.median())
	}
	return []string{r.title, strconv.Itoa(r.callers), strconv.Itoa(r.nodes), r.format(ours), peer, ratio}
}

// format rounds the median to three digits, because further ones are noise.
func (r headlineRow) format(s sample) string {
	if len(s) == 0 {
		return "failed"
	}
	v := s.median()
	if v >= 1000 {
		step := math.Pow(10, math.Floor(math.Log10(v))-2)
		v = math.Round(v/step) * step
	}
	return r.unit.write(v)
}
