package admin

import "github.com/prometheus/client_golang/prometheus"

// kind is the type of a metric in Prometheus.
type kind string

const (
	counter   kind = "counter"
	gauge     kind = "gauge"
	histogram kind = "histogram"
)

// metric describes a metric. Its name ends with its unit. help says what it means.
type metric struct {
	name        string
	kind        kind
	unit        string
	labels      []string
	help        string
	desc        *prometheus.Desc // nil if the metric is counted
	chart       chart
	chartLabels []string  // labels of the part that the chart shows
	bounds      []float64 // of the buckets of a histogram
}

// chart says what a point of a metric's chart in the dashboard shows. Each node remembers the
// points of the last hour.
type chart uint8

const (
	noChart       chart = iota
	chartIncrease       // how much it rose
	chartMax            // the longest time that was observed
)

// table lists all metrics, in the order of docs/reference/metrics.md, which is generated from it.
var table []*metric

// counted defines a metric that a server counts when things happen.
func counted(name string, kind kind, unit string, labels []string, help string) *metric {
	m := &metric{name: name, kind: kind, unit: unit, labels: labels, help: help}
	table = append(table, m)
	return m
}

// measured defines a histogram.
func measured(name string, bounds []float64, unit string, labels []string, help string) *metric {
	m := counted(name, histogram, unit, labels, help)
	m.bounds = bounds
	return m
}

// read defines a metric that a server reads when somebody asks for it.
func read(name string, kind kind, unit string, labels []string, help string) *metric {
	m := counted(name, kind, unit, labels, help)
	m.desc = prometheus.NewDesc(name, help, labels, nil)
	return m
}

// draw has the dashboard show a chart of the metric, or of the part with these labels.
func (m *metric) draw(c chart, labels ...string) *metric {
	m.chart, m.chartLabels = c, labels
	return m
}

// These are the metrics. Only those of groups have labels with names that users choose, and
// Options.Groups bounds their number.
var (
	nodeInfo = read("almanac_node_info", gauge, "", []string{"version"},
		"Always 1. The label is the node's version.")
	nodeUp = read("almanac_node_up", gauge, "", nil,
		"1 while the node can serve; 0 once it has failed and must be restarted.")
	nodeMember = read("almanac_node_member", gauge, "", nil,
		"1 once the node belongs to a cluster.")
	nodeMemoryLimit = read("almanac_node_memory_limit_bytes", gauge, "bytes", nil,
		"The budget of --memory.")
	memoryBudget = read("almanac_memory_budget_bytes", gauge, "bytes", []string{"part"},
		"Shares of the memory budget. That of queues is for each peer and class.")
	memoryUsed = read("almanac_memory_used_bytes", gauge, "bytes", []string{"part"},
		"What is used of the shares that are measured.")
	nodeDiskSize = read("almanac_node_disk_size_bytes", gauge, "bytes", nil,
		"Size of the file system with the data directory.")
	nodeDiskFree = read("almanac_node_disk_free_bytes", gauge, "bytes", nil,
		"Free space on the file system with the data directory.")
	nodeDiskScarce = read("almanac_node_disk_scarce", gauge, "", nil,
		"1 while less space is free than the node keeps in reserve. Then its ranges accept no new data.")
	nodeLogDropped = read("almanac_log_lines_dropped_total", counter, "lines", nil,
		"Log lines that were dropped because nobody read them.")
	nodeAuditLost = read("almanac_audit_lines_lost_total", counter, "lines", nil,
		"Lines that `--audit` could not write.")
	nodeCertificate = read("almanac_node_certificate_end_seconds", gauge, "seconds", nil,
		"When the node's certificate ends, in seconds since 1970. 0: the node does not encrypt.")

	rangesHeld = read("almanac_ranges_held", gauge, "ranges", nil,
		"Ranges with a replica on this node.")
	rangesLed = read("almanac_ranges_led", gauge, "ranges", nil,
		"Ranges that this node leads.")
	rangesServing = read("almanac_ranges_serving", gauge, "ranges", nil,
		"Ranges that this node leads and serves. Fewer than it leads only shortly after an election.")
	rangesLeaderless = read("almanac_ranges_without_leader", gauge, "ranges", nil,
		"Ranges with a replica on this node for which it knows no leader. It cannot write to them.")
	rangesApplyLag = read("almanac_ranges_max_apply_lag_entries", gauge, "log entries", nil,
		"Committed log entries that this node's slowest replica has not applied.")
	rangesUncommitted = read("almanac_ranges_max_uncommitted_entries", gauge, "log entries", nil,
		"Log entries that wait for a majority, in the worst range led here.")
	historyBytes = read("almanac_history_bytes", gauge, "bytes", nil,
		"Old versions of keys in ranges led here: those that were replaced or deleted, and that history still keeps "+
			"or that are about to go.")
	historyFreed = counted("almanac_history_freed_bytes_total", counter, "bytes", nil,
		"Bytes of old versions of keys that were deleted here, because history no longer reaches back to them.")

	readsServed = read("almanac_reads_total", counter, "reads", []string{"path"},
		"Reads served by replicas here, by whom they asked first: clean (nobody: they knew of every write), tail (of "+
			"their chain), orderer (the leader or head) or local (nobody: the reads allowed an old state).").
		draw(chartIncrease)
	chainQuestions = read("almanac_chain_questions_total", counter, "questions", nil,
		"Times that replicas here asked the tail of their chain. Several reads may share a question.")
	chainLease = read("almanac_chain_lease_seconds", gauge, "seconds", nil,
		"For how long replicas of chains here may serve reads without asking.")
	chainReplicas = read("almanac_chain_replicas", gauge, "replicas", []string{"role"},
		"Replicas of chains here, by role: serving, joining, syncing or out.")
	chainDirty = read("almanac_chain_dirty_entries", gauge, "log entries", nil,
		"Log entries that replicas of chains here have accepted and not applied. Reads of their keys must ask "+
			"the tail.")
	chainChanges = counted("almanac_chain_changes_total", counter, "changes", []string{"cause"},
		"Changes of chains, by cause: command (of a user), silent (a node does not answer or has lost its data), "+
			"leaving (the head is about to leave), failing (a replica holds up the others, or its node stops), "+
			"restarted, repaired, replaced, unfed (the tail does not reach a replica that lacks data), balance "+
			"(another node should be the head) or protocol. Only the leader of the system range counts them.")
	chainsUnavailable = counted("almanac_chains_unavailable", gauge, "chains", nil,
		"Chains that serve nothing, because no replica that surely has all data answers. Only the leader of the "+
			"system range counts them.")
	repairBytes = counted("almanac_repair_bytes_total", counter, "bytes", []string{"by"},
		"Bytes that replicas here got because they lacked data, by snapshot or log.")

	oraclePhase = read("almanac_oracle_phase", gauge, "", []string{"phase"},
		"1 for the phase of this node's oracle: idle (another node leads the system range), anchoring, starting, "+
			"waiting or issuing.")
	oracleIssued = read("almanac_oracle_issued_total", counter, "timestamps", nil,
		"Timestamps issued. This and the next metrics exist only on the leader of the system range.")
	oracleOffset = read("almanac_oracle_clock_offset_seconds", gauge, "seconds", []string{"node"},
		"How far the wall clock of each voter of the system range is ahead of their median.")
	oracleOutside = read("almanac_oracle_clocks_outside", gauge, "nodes", nil,
		"Voters whose wall clock is farther from the median than --max-clock-offset.")
	oracleAhead = read("almanac_oracle_ahead_seconds", gauge, "seconds", nil,
		"How far oracle time is ahead of the median. The oracle corrects it gradually.")
	oracleRounds = read("almanac_oracle_rounds_total", counter, "rounds", []string{"result"},
		"Times that the oracle asked the voters for their clocks, by result: majority or failed.")
	oracleSteps = read("almanac_oracle_steps_total", counter, "steps", nil,
		"Steps forward of oracle time that was too far behind the median.")
	oracleStepped = read("almanac_oracle_stepped_seconds_total", counter, "seconds", nil,
		"Sum of those steps.")
	oracleContinued = read("almanac_oracle_continued_total", counter, "times", nil,
		"Takeovers in which oracle time moved forward to the bound of an earlier oracle.")
	oracleTransfers = read("almanac_oracle_transfers_total", counter, "times", nil,
		"Times that this node gave up leadership because its clock was wrong.")
	oracleBoundRetries = read("almanac_oracle_bound_retries_total", counter, "times", nil,
		"Bounds that were not applied in time. If it rises, the system range is slow.")
	oracleBoundStalls = read("almanac_oracle_bound_stalls_total", counter, "requests", nil,
		"Requests for timestamps that were refused because the bound was used up.")

	sessionsOpen = read("almanac_sessions_open", gauge, "sessions", nil,
		"Subscriptions to ranges led here. A subscriber has one for each range of its topic.")
	eventsOverdue = read("almanac_events_overdue_seconds", gauge, "seconds", nil,
		"How late the oldest event is that should have fired in a range led here.")
	eventsPending = read("almanac_events_pending", gauge, "events", nil,
		"Events that are not due yet, in ranges led here.")
	eventsUndelivered = read("almanac_events_undelivered", gauge, "events", nil,
		"Due events that groups have not got yet, in ranges led here, counted for each group.")
	eventsInFlight = read("almanac_events_in_flight", gauge, "events", nil,
		"Events that members have and have not acked, in ranges led here.")
	eventsRetrying = read("almanac_events_retrying", gauge, "events", nil,
		"Events that groups are to try again, in ranges led here.")
	eventsDead = read("almanac_events_dead", gauge, "events", nil,
		"Dead letters, in ranges led here.")
	partitionsPaused = read("almanac_partitions_paused", gauge, "partitions", []string{"reason"},
		"Partitions of which a group with members gets nothing new, by reason: paused (by a user), window_full, "+
			"retry_full or memory.")
	groupLag = read("almanac_group_lag_events", gauge, "events", []string{"topic", "group"},
		"Due events that a group has not settled, in ranges led here. The group other, without a topic, sums up "+
			"those beyond --metrics-groups.")
	groupAge = read("almanac_group_lag_seconds", gauge, "seconds", []string{"topic", "group"},
		"How long the oldest of those events has been due.")
	eventsPublished = counted("almanac_events_published_total", counter, "events", []string{"result"},
		"Events that publishers sent to this node: accepted, duplicate or failed.").draw(chartIncrease, "accepted")
	eventsCancelled = counted("almanac_events_cancelled_total", counter, "events", []string{"answer"},
		"Events that clients of this node named to cancel them, by the answer.")
	eventsDelivered = counted("almanac_events_delivered_total", counter, "events", nil,
		"Deliveries to subscribers of this node, repeated ones included.").draw(chartIncrease)
	eventsRedelivered = counted("almanac_events_redelivered_total", counter, "events", nil,
		"Deliveries that were not the first of the event to its group.")
	deliveryLateness = measured("almanac_delivery_lateness_seconds", latenessBuckets, "seconds", nil,
		"Time from an event's due time to its first delivery to a group, in whole milliseconds. The backlog of a new "+
			"group counts too.").draw(chartMax)
	eventsAcked = counted("almanac_events_acked_total", counter, "events", []string{"outcome"},
		"Events that subscribers of this node acked or refused: done, already (settled before), not_found, "+
			"window_full, expired (the delivery no longer counts), retrying, dead or failed.")

	eventsSettled = counted("almanac_events_settled_total", counter, "events", []string{"as"},
		"What became of events in groups, in ranges led here: acked, failed (to be tried again) or dead.")
	eventsRefused = counted("almanac_events_refused_total", counter, "events", []string{"by"},
		"Events that ranges led here refused, by the topic's limit: quota or rate.")
	eventsDropped = counted("almanac_events_dropped_total", counter, "events", nil,
		"Events that hard retention deleted before a group had settled them, in ranges led here.")
	retentionFreed = counted("almanac_retention_freed_bytes_total", counter, "bytes", nil,
		"Bytes of events that retention deleted, in ranges led here.")
	sweeps = counted("almanac_sweeps_total", counter, "partitions", nil,
		"Times that a partition was rid of old events, message ids, dead letters and records of requests.")

	requestDuration = measured("almanac_request_duration_seconds", durationBuckets, "seconds",
		[]string{"service", "method", "code"},
		"Time from the receipt of a call to its answer, also of calls in KV.Stream and of acks in Events.Subscribe "+
			"(method Ack).")
	writes = counted("almanac_writes_total", counter, "writes", nil,
		"Requests of this node's clients that wrote keys. Every transaction counts as a write.").draw(chartIncrease)
	transactions = counted("almanac_transactions_total", counter, "transactions", []string{"ranges", "end"},
		"Transactions of this node's clients that rest on earlier reads, by ranges (one or several) and end: "+
			"committed, conflict (somebody wrote what they had read), unknown (their time was over) or refused.")
	transactionAttempts = measured("almanac_transaction_attempts", attemptBuckets, "attempts", nil,
		"How often this node tried to commit each of these. More than one: others were in its way.")
	transactionDuration = measured("almanac_transaction_duration_seconds", durationBuckets, "seconds",
		[]string{"ranges"},
		"How long this node took to commit a transaction, from its receipt, by ranges. Those that did not commit are "+
			"left out.")
	lockWait = measured("almanac_lock_wait_seconds", durationBuckets, "seconds", nil,
		"How long requests waited at this node for locks of transactions. Those that met none are left out.")
	locksHeld = read("almanac_locks", gauge, "locks", nil,
		"Locks of transactions over several ranges, in ranges led here.")
	locksOldest = read("almanac_locks_oldest_seconds", gauge, "seconds", nil,
		"Age of the oldest of them. `almanac cluster locks` says why it stays.")
	commandsParked = read("almanac_commands_parked", gauge, "commands", nil,
		"Writes that wait, in ranges led here, until a transaction is over that is in their way.")
	guardsWaiting = read("almanac_guards_waiting", gauge, "events", nil,
		"Events in ranges led here that are due and wait until somebody evaluates their guards. At most 1,000 of "+
			"each range are counted.")
	transactionRecoveries = counted("almanac_transaction_recoveries_total", counter, "transactions",
		[]string{"outcome"},
		"Transactions that this node ended because whoever committed them was silent, by outcome: committed, "+
			"aborted, unanswered (a range did not answer, so a node tries again), or alive (it was still being "+
			"committed, so it was left alone).")
	requestsInFlight = counted("almanac_requests_in_flight", gauge, "requests", nil,
		"Calls under way, without those in streams.")
	requestsRefused = counted("almanac_requests_refused_total", counter, "requests", []string{"by"},
		"Requests that were refused as busy, by reason: memory (the share for requests is full) or range (it has "+
			"more than it can answer).")
	streamsOpen = counted("almanac_streams_open", gauge, "streams", []string{"service", "method"},
		"Open streams of clients.")
	streamsEnded = counted("almanac_streams_ended_total", counter, "streams", []string{"service", "method", "code"},
		"Streams of clients that ended.")

	transportMessages = counted("almanac_transport_messages_total", counter, "messages", []string{"class", "direction"},
		"Messages between nodes, by class (replication, calls, bulk) and direction (sent, received).")
	transportBytes = counted("almanac_transport_bytes_total", counter, "bytes", []string{"class", "direction"},
		"Bytes of those messages.")
	transportDropped = counted("almanac_transport_dropped_messages_total", counter, "messages", []string{"class"},
		"Messages that were not sent: the queue was full, or the peer could not be reached.")
	transportConnects = counted("almanac_transport_connects_total", counter, "connections", []string{"class"},
		"Successful connections to peers. If it rises, connections break.")
	transportConnections = counted("almanac_transport_connections", gauge, "connections", []string{"class"},
		"Current connections to peers.")

	stateBytes = read("almanac_state_bytes", gauge, "bytes", nil,
		"Estimated size of the state store.")
	storeStalls = counted("almanac_store_write_stalls_total", counter, "times", []string{"store"},
		"Times that writes had to wait for flushes and compactions, by store: log or state.")
	storeStalled = counted("almanac_store_write_stalled", gauge, "", []string{"store"},
		"1 while writes wait for flushes and compactions.")
	storeSlow = counted("almanac_store_slow_operations_total", counter, "operations", []string{"store"},
		"Disk operations that took longer than 2 s.")
	storeFull = counted("almanac_store_disk_full_total", counter, "operations", []string{"store"},
		"Disk operations that failed because the disk was full.")
	storeErrors = counted("almanac_store_background_errors_total", counter, "errors", []string{"store"},
		"Flushes, compactions and removals of old log files that failed. The node repeats them.")
	storeCorruptions = counted("almanac_store_corruptions_total", counter, "errors", []string{"store"},
		"Reads of a file with a wrong checksum, and logs that lost their end.")
	storeFlushes = counted("almanac_store_flushes_total", counter, "flushes", []string{"store"},
		"Memtables written to disk.")
)
