package main

// series is a workload that is measured at several sizes. A size is a number of nodes or replicas.
type series struct {
	work, variant string
	// clients are the numbers of clients to try, for each link that shares the work.
	clients []int
	// oneLink is set if a single leader does the work, so that a larger size needs no more clients.
	oneLink bool
	// slow is set if requests take about a second, so that each load must run for longer.
	slow bool
	// targets has the minimum throughput of a size, relative to the smallest size.
	targets map[int]float64
}

func (s *series) String() string { return s.work + ", " + s.variant }

const (
	putsWork  = "puts"
	jobsWork  = "jobs of one queue"
	readsWork = "reads of one key"
)

var (
	putClients  = []int{4, 8, 16}
	jobClients  = []int{6, 12, 24}
	readClients = []int{8, 16, 32}

	almanacPuts = &series{
		work: putsWork, variant: "Almanac", clients: putClients, targets: map[int]float64{grownNodes: 2.1},
	}
	almanacJobs = &series{
		work: jobsWork, variant: "Almanac", clients: jobClients, slow: true,
		targets: map[int]float64{doubledNodes: 1.7},
	}
	chainReads = &series{
		work: readsWork, variant: "chain", clients: readClients, targets: map[int]float64{grownNodes: 5.7},
	}
	leaderReads  = &series{work: readsWork, variant: "Raft leader", clients: readClients, oneLink: true}
	replicaReads = &series{work: readsWork, variant: "Raft replicas", clients: readClients}
	etcdPuts     = &series{work: putsWork, variant: "etcd", clients: putClients, oneLink: true}
	etcdReads    = &series{work: readsWork, variant: "etcd", clients: readClients}

	allSeries = []*series{almanacPuts, etcdPuts, almanacJobs, chainReads, leaderReads, replicaReads, etcdReads}
)
