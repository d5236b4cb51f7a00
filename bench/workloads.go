package main

import (
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/internal/harness/workload"
)

// newPlan returns the plan with all workloads and their targets.
func newPlan() *plan {
	p := &plan{}
	p.keys()
	p.manyKeys()
	p.transactions()
	p.watches()
	p.leases()
	p.kubernetes()
	p.cronos()
	p.events()
	p.backlog()
	p.backlogCosts()
	p.lateness()
	p.pendingEvents()
	p.schedules()
	p.push()
	p.jobs()
	p.failovers()
	p.pressure()
	p.idleRanges()
	p.scale()
	p.merges()
	p.chains()
	p.outages()
	p.transports()
	p.tracing()
	p.limits()
	p.backups()
	p.salvage()
	names := p.workloads()
	slices.SortStableFunc(p.rows, func(a, b row) int {
		return slices.Index(names, a.workload) - slices.Index(names, b.workload)
	})
	return p
}

// valueSize is the size of every value and payload, in bytes.
const valueSize = 256

func (p *plan) keys() {
	ph := phase{name: "keys"}
	for _, clients := range []int{64, 256} {
		peer := ph.add(putMeasure(etcd, etcdAPI, everywhere, clients))
		ours := ph.add(putMeasure(almanac, etcdAPI, everywhere, clients))
		p.row("put", fmt.Sprintf("put, etcd's API, all endpoints, %d clients", clients), perSecond, ours.as("rate"),
			peer.as("rate"), ratioAtLeast(1.3))
		p.row("cpu", fmt.Sprintf("server CPU per put, etcd's API, all endpoints, %d clients", clients), seconds,
			ours.as("cpu"), peer.as("cpu"), ratioAtMost(1))
	}
	for _, clients := range []int{64, 256} {
		peer := ph.add(putMeasure(etcd, etcdAPI, atLeader, clients))
		for _, where := range []where{atLeader, everywhere} {
			ours := ph.add(putMeasure(almanac, ownAPI, where, clients))
			title := fmt.Sprintf("put, our client at %s, etcd's at its leader, %d clients", where, clients)
			p.row("put", title, perSecond, ours.as("rate"), peer.as("rate"),
				ratioAtLeast(map[int]float64{64: 2, 256: 2.5}[clients]))
			if where == atLeader {
				p.row("cpu", fmt.Sprintf("server CPU per put, each client at the leader, %d clients", clients),
					seconds, ours.as("cpu"), peer.as("cpu"), ratioAtMost(1))
			}
		}
	}
	const ranges, many = 64, 512
	one := ph.add(keysMeasure(almanac, ownAPI, everywhere, policy{protocol: "raft", replicas: 3, ranges: 1},
		workload.Put, many))
	cut := ph.add(keysMeasure(almanac, ownAPI, everywhere, policy{protocol: "raft", replicas: 3, ranges: ranges},
		workload.Put, many))
	p.row("ranges", fmt.Sprintf("put, our client, %d clients, %d ranges vs. 1 range", many, ranges), perSecond,
		cut.as("rate"), one.as("rate"), ratioAtLeast(0.6))
	peer := ph.add(putMeasure(etcd, etcdAPI, atLeader, 1))
	ours := ph.add(putMeasure(almanac, etcdAPI, atLeader, 1))
	p.row("put", "put, etcd's API at the leader, 1 client, p50", seconds, ours.as("p50"), peer.as("p50"),
		ratioAtMost(1))
	ours = ph.add(putMeasure(almanac, ownAPI, atLeader, 1))
	p.row("put", "put, each client at the leader, 1 client, p50", seconds, ours.as("p50"), peer.as("p50"),
		ratioAtMost(1))

	peer = ph.add(getMeasure(etcd, etcdAPI, everywhere, 64))
	ours = ph.add(getMeasure(almanac, etcdAPI, everywhere, 64))
	p.row("get", "linearizable get, etcd's API, all endpoints, 64 clients", perSecond, ours.as("rate"), peer.as("rate"),
		ratioAtLeast(1.3))
	ours = ph.add(getMeasure(almanac, ownAPI, everywhere, 64))
	p.row("get", "linearizable get, our client, all endpoints, 64 clients", perSecond, ours.as("rate"), peer.as("rate"),
		ratioAtLeast(5))
	p.phases = append(p.phases, ph)
}

// manyKeys compares keys that far exceed the memory budget with a tenth as many.
func (p *plan) manyKeys() {
	ph := phase{name: "many keys", once: true, alternate: true}
	few, many := ph.add(manyKeysMeasure(1_000_000)), ph.add(manyKeysMeasure(10_000_000))
	for _, op := range []string{"get", "put"} {
		p.row("many-keys", op+", 10,000,000 keys vs. 1,000,000, our client, 64 clients", perSecond, many.as(op),
			few.as(op), ratioAtLeast(0.75))
	}
	p.phases = append(p.phases, ph)
}

// transactions compares Almanac's transactions with the software transactional memory (STM) of
// etcd's client.
func (p *plan) transactions() {
	ph := phase{name: "transactions"}
	two := policy{protocol: "raft", replicas: 3, ranges: 2, keys: lowContentionKeys}
	peer := ph.add(keysMeasure(etcd, etcdAPI, everywhere, policy{keys: lowContentionKeys}, workload.Transfer, 64))
	ours := ph.add(keysMeasure(almanac, ownAPI, everywhere, two, workload.Transfer, 64))
	title := "read and write two keys, in two ranges for Almanac, 64 clients"
	p.row("txn", title, perSecond, ours.as("rate"), peer.as("rate"), ratioAtLeast(1.1))
	p.row("txn", title+", p99", seconds, ours.as("p99"), peer.as("p99"), atMost(0.060))
	peer = ph.add(keysMeasure(almanac, ownAPI, everywhere, two, workload.Put, 1))
	ours = ph.add(keysMeasure(almanac, ownAPI, everywhere, two, workload.Transfer, 1))
	p.row("txn", "read and write two keys vs. a single put, 1 client, p50", seconds, ours.as("p50"), peer.as("p50"),
		ratioAtMost(3))
	peer = ph.add(keysMeasure(etcd, etcdAPI, everywhere, policy{}, workload.Contend, 16))
	ours = ph.add(keysMeasure(almanac, ownAPI, everywhere, two, workload.Contend, 16))
	p.row("txn", "read and write the same key, 16 clients", perSecond, ours.as("rate"), peer.as("rate"),
		ratioAtLeast(1))
	p.row("txn", "fairness on the same key: commits of the fastest client divided by those of the slowest", count,
		ours.as("uneven"), peer.as("uneven"), atMost(3))
	ours = ph.add(handleMeasure(16, 100))
	p.row("txn", "ack events, and write a key and publish an event for each, 16 clients, batches of 100", perSecond,
		ours.as("rate"), ref{}, atLeast(5000))
	ours = ph.add(guardsMeasure())
	p.row("guards", thousands(guardedEvents)+
		" events with guards, due within a second: time from the last due time until all are decided", seconds,
		ours.as("late"), ref{}, noTarget)
	p.phases = append(p.phases, ph)
}

func (p *plan) events() {
	ph := phase{name: "events"}
	const publishers, batch, clients = 30, 100, 64
	peer := ph.add(natsBatches(publishers, batch))
	ours := ph.add(publishMeasure(publishers, batch, "raft"))
	title := fmt.Sprintf("publish, %d publishers, batches of %d", publishers, batch)
	p.row("publish", title, perSecond, ours.as("rate"), peer.as("rate"), ratioAtLeast(2.3))
	named := ph.add(publishNamedMeasure(publishers, batch))
	// This row has no target, because the difference is the index itself: a second key on each replica.
	p.row("publish", title+", with vs. without message IDs", perSecond, named.as("rate"), ours.as("rate"), noTarget)
	p.row("cpu", "server CPU per event, "+title, seconds, ours.as("cpu"), peer.as("cpu"), noTarget)

	peer = ph.add(deliverMeasure(nats, publishers, batch))
	ours = ph.add(deliverMeasure(almanac, publishers, batch))
	title = fmt.Sprintf("publish, deliver to a group of %d, ack; %d publishers, batches of %d",
		deliverMembers, publishers, batch)
	p.row("deliver", title, perSecond, ours.as("rate"), peer.as("rate"), ratioAtLeast(1.2))
	p.row("cpu", "server CPU per event, "+title, seconds, ours.as("cpu"), peer.as("cpu"), noTarget)

	peer = ph.add(natsSingles(clients))
	ours = ph.add(publishMeasure(clients, 1, "raft"))
	title = fmt.Sprintf("publish one at a time, %d clients", clients)
	p.row("single", title, perSecond, ours.as("rate"), peer.as("rate"), ratioAtLeast(1.2))
	p.row("cpu", "server CPU per event, "+title, seconds, ours.as("cpu"), peer.as("cpu"), noTarget)
	p.phases = append(p.phases, ph)
}

func (p *plan) lateness() {
	ph := phase{name: "lateness"}
	peer := ph.add(latenessMeasure(nats, ""))
	ours := ph.add(latenessMeasure(almanac, "raft"))
	title := fmt.Sprintf("lateness of %s events over %v, ", thousands(lateEvents), lateOver)
	p.row("lateness", title+"p50", seconds, ours.as("p50"), peer.as("p50"), noTarget)
	p.row("lateness", title+"p99", seconds, ours.as("p99"), peer.as("p99"), atMost(0.010))
	p.row("lateness", title+"max", seconds, ours.as("max"), peer.as("max"), noTarget)
	p.row("lateness", title+"min", seconds, ours.as("soonest"), peer.as("soonest"), noTarget)
	p.row("lateness", title+"received early", count, ours.as("early"), peer.as("early"), atMost(0))
	p.row("lateness", title+"never received", count, ours.as("missing"), peer.as("missing"), atMost(0))
	p.phases = append(p.phases, ph)
}

func (p *plan) pendingEvents() {
	ph := phase{name: "pending", once: true}
	ours := ph.add(pendingMeasure())
	p.row("pending", "publishing events due in an hour", perSecond, ours.as("published"), ref{}, noTarget)
	p.row("pending", "memory of the largest node with the pending events, above an empty node", memory,
		ours.as("above"), ref{}, atMost(150e6))
	p.row("pending", "time until a restarted node with the pending events is ready, after SIGTERM", seconds,
		ours.as("after SIGTERM"), ref{}, atMost(3))
	p.row("pending", "time until a restarted node with the pending events is ready, after kill -9", seconds,
		ours.as("after kill"), ref{}, atMost(3))
	p.phases = append(p.phases, ph)
}

func (p *plan) schedules() {
	ph := phase{name: "schedules", once: true}
	ours := ph.add(schedulesMeasure())
	p.row("schedules", fmt.Sprintf("creating schedules, %d clients", scheduleClients), perSecond, ours.as("created"),
		ref{}, noTarget)
	title := "a tenth of the schedules fire at the same instant: time until "
	p.row("schedules", title+"each run has arrived, exactly once", seconds, ours.as("arrived"), ref{}, atMost(2))
	p.row("schedules", title+"all are planned again", seconds, ours.as("planned"), ref{}, atMost(5))
	title = " of the largest idle node with all schedules, above that with a thousandth of them"
	// The target is above zero because the heap profile is sampled. With 100,000 schedules, it
	// allows 100 bytes for each.
	p.row("schedules", "live Go heap (without block cache and memtables)"+title, memory, ours.as("more heap"), ref{},
		atMost(10e6))
	p.row("schedules", "resident memory"+title, memory, ours.as("more resident"), ref{}, noTarget)
	p.phases = append(p.phases, ph)
}

func (p *plan) push() {
	ph := phase{name: "push"}
	ours := ph.add(pushMeasure())
	p.row("push", "push a backlog to a loopback HTTP server, one group, signed", perSecond, ours.as("rate"), ref{},
		atLeast(2000))
	p.phases = append(p.phases, ph)
}

func (p *plan) failovers() {
	ph := phase{name: "failover", once: true}
	peer := ph.add(failoverMeasure(etcd, false))
	ours := ph.add(failoverMeasure(almanac, false))
	stopped := ph.add(failoverMeasure(almanac, true))
	for _, of := range []struct{ name, kind string }{
		{"a data range's leader that does not lead the system range,", "keys "},
		{"the system range's leader,", "system "},
	} {
		title := fmt.Sprintf("kill -9 of %s write outage, ", of.name)
		p.row("failover", title+"p50", seconds, ours.as(of.kind+"p50"), peer.as("keys p50"), atMost(1.5))
		p.row("failover", title+"max", seconds, ours.as(of.kind+"max"), peer.as("keys max"), atMost(3))
		p.row("failover", fmt.Sprintf("SIGTERM to %s write outage, p50", of.name), seconds,
			stopped.as(of.kind+"p50"), ref{}, atMost(0.6))
	}
	p.phases = append(p.phases, ph)
}

func (p *plan) pressure() {
	ph := phase{name: "back-pressure"}
	peer := ph.add(pressureMeasure(etcd, etcdAPI))
	for _, a := range []api{etcdAPI, ownAPI} {
		ours := ph.add(pressureMeasure(almanac, a))
		title := fmt.Sprintf("puts by %s, %d times the saturating number of clients, ", a, overload)
		p.row("pressure", title+"share of peak throughput", share, ours.as("share"), peer.as("share"), atLeast(0.8))
		p.row("pressure", title+"p99", seconds, ours.as("p99"), peer.as("p99"), atMost(3))
		p.row("pressure", title+"share of peak throughput in an open loop", share, ours.as("open share"),
			peer.as("open share"), atLeast(1.0/3))
		p.row("pressure", title+"throughput after the overload, as a share of that before", share, ours.as("recovered"),
			peer.as("recovered"), atLeast(0.8))
		p.row("pressure", title+"share of requests rejected", share, ours.as("refused"), peer.as("refused"), noTarget)
	}
	p.phases = append(p.phases, ph)
}

func (p *plan) idleRanges() {
	const many, beside = scaleRanges, 600
	ph := phase{name: "idle", once: true}
	idle := idleMeasure(many, "raft")
	idle.system = moreMemory // Placement would refuse this many topics on smaller nodes.
	ours := ph.add(idle)
	title := thousands(many) + " idle ranges: "
	p.row("idle", title+"CPU of each node, as a share of a core", share, ours.as("cpu"), ref{}, atMost(0.05))
	p.row("idle", title+"memory of the largest node, above an empty node", memory, ours.as("memory"), ref{},
		atMost(many*25<<10))
	p.phases = append(p.phases, ph)

	ph = phase{name: "beside idle ranges"}
	alone := ph.add(besideMeasure(0))
	ours = ph.add(besideMeasure(beside))
	title = fmt.Sprintf("put with %d idle ranges vs. none, our client at all endpoints, 64 clients", beside)
	p.row("idle", title, perSecond, ours.as("rate"), alone.as("rate"), ratioAtLeast(0.9))
	p.phases = append(p.phases, ph)
}

// chains compares chains of three replicas with Raft.
func (p *plan) chains() {
	const publishers, batch = 30, 100
	raft := policy{protocol: "raft", replicas: 3}
	ph := phase{name: "chains"}
	gets := ph.add(keysMeasure(almanac, ownAPI, asShared, chain3, workload.Get, 64))
	peer := ph.add(keysMeasure(almanac, ownAPI, atGateways, raft, workload.Get, 64))
	p.row("chain", "linearizable get at all replicas of a chain vs. Raft at all nodes, 64 clients", perSecond,
		gets.as("rate"), peer.as("rate"), ratioAtLeast(1.5))
	peer = ph.add(keysMeasure(almanac, ownAPI, asShared, raft, workload.Get, 64))
	p.row("chain", "linearizable get at all replicas of a chain vs. Raft at the leader, 64 clients", perSecond,
		gets.as("rate"), peer.as("rate"), ratioAtLeast(1))
	const each = 4000
	peer, ours := ph.add(steadyMeasure(policy{protocol: "chain", replicas: 1}, each)),
		ph.add(steadyMeasure(chain3, 3*each))
	title := fmt.Sprintf("server CPU per get, chain of 3 vs. chain of 1, %s gets/s per replica",
		thousands(each))
	p.row("chain", title, seconds, ours.as("cpu"), peer.as("cpu"), ratioAtMost(1.1))

	peer, ours = ph.add(keysMeasure(almanac, ownAPI, everywhere, raft, workload.Put, 64)),
		ph.add(keysMeasure(almanac, ownAPI, everywhere, chain3, workload.Put, 64))
	p.row("chain", "put, chain vs. Raft, 64 clients", perSecond, ours.as("rate"), peer.as("rate"),
		ratioAtLeast(0.8))
	peer, ours = ph.add(keysMeasure(almanac, ownAPI, everywhere, raft, workload.Put, 1)),
		ph.add(keysMeasure(almanac, ownAPI, everywhere, chain3, workload.Put, 1))
	p.row("chain", "put, chain vs. Raft, 1 client, p50", seconds, ours.as("p50"), peer.as("p50"),
		ratioAtMost(1.6))

	peer, ours = ph.add(publishMeasure(publishers, batch, "raft")), ph.add(publishMeasure(publishers, batch, "chain"))
	p.row("chain", fmt.Sprintf("publish, chain vs. Raft, %d publishers, batches of %d", publishers, batch),
		perSecond, ours.as("rate"), peer.as("rate"), ratioAtLeast(0.8))
	peer, ours = ph.add(latenessMeasure(almanac, "raft")), ph.add(latenessMeasure(almanac, "chain"))
	p.row("chain", fmt.Sprintf("lateness of %s events over %v, chain vs. Raft, p99",
		thousands(lateEvents), lateOver), seconds, ours.as("p99"), peer.as("p99"), ratioAtMost(1.5))
	p.phases = append(p.phases, ph)

	const many = 2001
	ph = phase{name: "idle chains", once: true}
	ours = ph.add(idleMeasure(many, "chain"))
	title = thousands(many) + " idle chains: "
	p.row("chain-idle", title+"CPU of each node above an empty node, as a share of a core", share,
		ours.as("more cpu"), ref{}, atMost(0.01))
	// The target is above zero because the cluster's other ranges also send messages.
	p.row("chain-idle", title+"additional replication messages", perSecond, ours.as("more messages"), ref{}, atMost(2))
	p.phases = append(p.phases, ph)
}

func (p *plan) outages() {
	ph := phase{name: "outages", once: true}
	ours := ph.add(outageMeasure())
	for _, of := range []struct{ who, name string }{
		{"head", "head"}, {"middle", "middle"}, {"tail", "tail"}, {"replica on the system range's leader", "system"},
	} {
		title := fmt.Sprintf("kill -9 of a chain's %s: longest outage of ", of.who)
		p.row("chain-failover", title+"writes", seconds, ours.as(of.name+" writes"), ref{}, atMost(4))
		p.row("chain-failover", title+"gets at the other replicas", seconds, ours.as(of.name+" reads"), ref{},
			atMost(0.1))
		p.row("chain-failover", title+"gets of the key that is being written", seconds, ours.as(of.name+" hot"), ref{},
			atMost(4))
	}
	p.row("chain-failover", "SIGTERM to a chain replica: longest outage of writes", seconds, ours.as("stop writes"),
		ref{}, atMost(0.3))
	p.row("chain-failover", "SIGTERM to a chain replica on the system range's leader: longest outage of writes",
		seconds, ours.as("stop system writes"), ref{}, atMost(0.3))
	p.row("chain-failover",
		"kill -9 of a chain replica with immediate restart: longest outage of writes, minus startup time", seconds,
		ours.as("restart beyond start"), ref{}, atMost(0.5))
	ours = ph.add(returnMeasure())
	title := fmt.Sprintf("a chain replica rejoins after %v under 1,000 puts/s: ", downtime)
	p.row("chain-return", title+"time from its node's first heartbeat until it serves", seconds,
		ours.as("serving"), ref{}, atMost(2))
	p.row("chain-return", title+"snapshots", count, ours.as("snapshots"), ref{}, atMost(0))
	p.phases = append(p.phases, ph)
}

// transports compares the node-to-node transports: the default TCP transport, gRPC and HTTP.
func (p *plan) transports() {
	ph := phase{name: "transports"}
	ours := ph.add(putMeasure(almanac, ownAPI, everywhere, 64))
	for _, s := range []system{byGRPC, byHTTP} {
		peer := ph.add(putMeasure(s, ownAPI, everywhere, 64))
		p.row("transport", "put, 64 clients, TCP between nodes vs. "+string(s), perSecond, ours.as("rate"),
			peer.as("rate"), noTarget)
		p.row("transport", "server CPU per put, TCP between nodes vs. "+string(s), seconds, ours.as("cpu"),
			peer.as("cpu"), noTarget)
	}
	p.phases = append(p.phases, ph)
}

func (p *plan) row(workload, title string, u unit, ours, theirs ref, t target) {
	p.rows = append(p.rows, row{workload: workload, title: title, unit: u, ours: ours, theirs: theirs, target: t})
}

// as returns a reference to the named figure of the measure.
func (m *measure) as(figure string) ref { return ref{m, figure} }

// backups measures how long backups pause writes, how much they reduce throughput, and the speed of
// backup and restore.
func (p *plan) backups() {
	const many = 1000
	ph := phase{name: "backups", once: true}
	ours := ph.add(pauseMeasure(many))
	title := fmt.Sprintf("write pause for a backup of %s ranges, 64 writers, ", thousands(many))
	p.row("backup", title+"p50", seconds, ours.as("p50"), ref{}, atMost(0.020))
	p.row("backup", title+"p99", seconds, ours.as("p99"), ref{}, atMost(0.100))
	p.row("backup", title+"writes that failed", count, ours.as("errors"), ref{}, atMost(0))
	p.phases = append(p.phases, ph)

	ph = phase{name: "during backups"}
	for _, work := range []struct {
		title string
		measure
	}{{"put, 64 clients, ", putsBesideBackups()}, {"publish one at a time, 64 clients, ", publishesBesideBackups()}} {
		ours := ph.add(work.measure)
		p.row("backup", work.title+"with vs. without concurrent backups", perSecond, ours.as("during"),
			ours.as("alone"), ratioAtLeast(0.85))
		p.row("backup", work.title+"throughput of the concurrent backups", bytesPerSecond, ours.as("saved"),
			ref{}, noTarget)
	}
	p.phases = append(p.phases, ph)

	ph = phase{name: "restore", once: true}
	ours = ph.add(restoreMeasure())
	title = fmt.Sprintf("%s keys of 1 KiB and %s events: ", thousands(restoredKeys), thousands(restoredEvents))
	p.row("restore", title+"backup", bytesPerSecond, ours.as("saved"), ref{}, noTarget)
	p.row("restore", title+"restore", bytesPerSecond, ours.as("restored"), ref{}, atLeast(30e6))
	title = fmt.Sprintf("%d puts a second while these events are restored, ", putRateDuringRestore)
	p.row("restore", title+"p50", seconds, ours.as("p50"), ref{}, noTarget)
	p.row("restore", title+"p99", seconds, ours.as("p99"), ref{}, noTarget)
	p.phases = append(p.phases, ph)
}
