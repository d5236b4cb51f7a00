package admin

import "github.com/prometheus/client_golang/prometheus"

// kind is the type of a metric in Prometheus.
type kind string

const (
	counter   kind = "counter"
	gauge     kind = "gauge"
	histogram kind = "histogram"
)

// metric is the definition of one metric. By Prometheus convention, its name ends with its unit.
type metric struct {
	name        string
	kind        kind
	unit        string
	labels      []string
	help        string
	desc        *prometheus.Desc // set only for metrics that are read at scrape time
	chart       chart
	chartLabels []string  // label values that select the series to chart
	bounds      []float64 // bucket boundaries of a histogram
}

// chart specifies what each point in a metric's dashboard chart represents. Each node keeps the
// points of the last hour.
type chart uint8

const (
	noChart       chart = iota
	chartIncrease       // the counter's increase during the interval
	chartMax            // the longest duration observed during the interval
)

// table lists all metrics, in the order of docs/reference/metrics.md, which is generated from it.
var table []*metric

// counted defines a metric that is updated when an event happens.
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

// read defines a metric whose value is read at scrape time.
func read(name string, kind kind, unit string, labels []string, help string) *metric {
	m := counted(name, kind, unit, labels, help)
	m.desc = prometheus.NewDesc(name, help, labels, nil)
	return m
}

// draw adds a dashboard chart for the metric, or for its series with the given label values.
func (m *metric) draw(c chart, labels ...string) *metric {
	m.chart, m.chartLabels = c, labels
	return m
}

// The metric definitions. Only the consumer group metrics have label values that users choose, and
// Options.Groups limits their cardinality.
var (
	nodeInfo = read("almanac_node_info", gauge, "", []string{"version"},
		"Always 1. The label is the node's version.")
	nodeUp = read("almanac_node_up", gauge, "", nil,
		"1 while the node can serve; 0 once it has failed and must be restarted.")
	nodeMember = read("almanac_node_member", gauge, "", nil,
		"1 once the node has joined a cluster.")
	nodeMemoryLimit = read("almanac_node_memory_limit_bytes", gauge, "bytes", nil,
		"Memory budget set by --memory.")
	memoryBudget = read("almanac_memory_budget_bytes", gauge, "bytes", []string{"part"},
		"Memory budget of each component. The budget of the part queues applies separately to each peer "+
			"and message class.")
	memoryUsed = read("almanac_memory_used_bytes", gauge, "bytes", []string{"part"},
		"Memory used by each component whose usage is measured.")
	nodeDiskSize = read("almanac_node_disk_size_bytes", gauge, "bytes", nil,
		"Size of the file system that holds the data directory.")
	nodeDiskFree = read("almanac_node_disk_free_bytes", gauge, "bytes", nil,
		"Free space on the file system that holds the data directory.")
	nodeDiskScarce = read("almanac_node_disk_scarce", gauge, "", nil,
		"1 while disk space is low, that is, below the node's reserve. The node's ranges then reject new "+
			"data.")
	nodeLogDropped = read("almanac_log_lines_dropped_total", counter, "lines", nil,
		"Log lines dropped because the log output was not read fast enough.")
	nodeAuditLost = read("almanac_audit_lines_lost_total", counter, "lines", nil,
		"Lines that could not be written to the audit log (`--audit`).")
	nodeCertificate = read("almanac_node_certificate_end_seconds", gauge, "seconds", nil,
		"Expiry time of the node's certificate, as a Unix time. 0 if the node does not use TLS.")

	rangesHeld = read("almanac_ranges_held", gauge, "ranges", nil,
		"Ranges with a replica on this node.")
	rangesLed = read("almanac_ranges_led", gauge, "ranges", nil,
		"Ranges that this node leads.")
	rangesServing = read("almanac_ranges_serving", gauge, "ranges", nil,
		"Ranges that this node leads and is ready to serve. Lower than almanac_ranges_led only briefly "+
			"after an election.")
	rangesLeaderless = read("almanac_ranges_without_leader", gauge, "ranges", nil,
		"Ranges that have a replica on this node and no known leader. This node cannot write to them.")
	rangesApplyLag = read("almanac_ranges_max_apply_lag_entries", gauge, "log entries", nil,
		"Log entries that are committed but not yet applied; the maximum over this node's replicas.")
	rangesUncommitted = read("almanac_ranges_max_uncommitted_entries", gauge, "log entries", nil,
		"Log entries that are waiting for a quorum; the maximum over the ranges that this node leads.")
	historyBytes = read("almanac_history_bytes", gauge, "bytes", nil,
		"Size of overwritten and deleted key versions in ranges that this node leads, including versions "+
			"that await garbage collection.")
	historyFreed = counted("almanac_history_freed_bytes_total", counter, "bytes", nil,
		"Bytes of old key versions that MVCC garbage collection deleted on this node.")

	readsServed = read("almanac_reads_total", counter, "reads", []string{"path"},
		"Reads served by this node's replicas, by path: clean (the replica was known to be up to date), "+
			"tail (it queried the tail of its chain first), `orderer` (it queried the Raft leader or chain "+
			"head first) or local (the read allowed stale data).").
		draw(chartIncrease)
	chainQuestions = read("almanac_chain_questions_total", counter, "questions", nil,
		"Version queries that this node's replicas sent to the tail of their chain. Several reads may "+
			"share one query.")
	chainLease = read("almanac_chain_lease_seconds", gauge, "seconds", nil,
		"Time left on this node's lease, during which its chain replicas may serve clean reads locally.")
	chainReplicas = read("almanac_chain_replicas", gauge, "replicas", []string{"role"},
		"Chain replicas on this node, by role: serving, joining, syncing or out.")
	chainDirty = read("almanac_chain_dirty_entries", gauge, "log entries", nil,
		"Log entries that this node's chain replicas have accepted but not applied. A read of a key that "+
			"they write must query the tail.")
	chainChanges = counted("almanac_chain_changes_total", counter, "changes", []string{"cause"},
		"Chain reconfigurations, by cause: command (requested by a user), silent (a node is unresponsive "+
			"or has lost its data), leaving (the head is about to leave), failing (a replica is delaying the "+
			"others, or its node is stopping), restarted, repaired, replaced, unfed (the tail cannot reach a "+
			"replica that needs to catch up), balance (the head moves to another node) or protocol (a switch "+
			"to or from Raft). Counted only on the leader of the system range.")
	chainsUnavailable = counted("almanac_chains_unavailable", gauge, "chains", nil,
		"Chains that are unavailable because no replica that is known to have all data is responding. "+
			"Reported only by the leader of the system range.")
	repairBytes = counted("almanac_repair_bytes_total", counter, "bytes", []string{"by"},
		"Bytes that this node's replicas received in order to catch up, by method: snapshot or log.")

	oraclePhase = read("almanac_oracle_phase", gauge, "", []string{"phase"},
		"1 for the current phase of this node's timestamp oracle: idle (another node leads the system "+
			"range), anchoring, starting, waiting or issuing.")
	oracleIssued = read("almanac_oracle_issued_total", counter, "timestamps", nil,
		"Timestamps issued. All oracle metrics except the phase are exported only by the leader of the "+
			"system range.")
	oracleOffset = read("almanac_oracle_clock_offset_seconds", gauge, "seconds", []string{"node"},
		"Offset of each system range voter's wall clock from the median of those clocks. Positive means "+
			"ahead.")
	oracleOutside = read("almanac_oracle_clocks_outside", gauge, "nodes", nil,
		"Voters of the system range whose wall clock differs from the median by more than "+
			"--max-clock-offset.")
	oracleAhead = read("almanac_oracle_ahead_seconds", gauge, "seconds", nil,
		"How far oracle time is ahead of the median wall clock. The oracle corrects the difference "+
			"gradually.")
	oracleRounds = read("almanac_oracle_rounds_total", counter, "rounds", []string{"result"},
		"Rounds in which the oracle polled the voters' clocks, by result: majority (a quorum responded) "+
			"or failed.")
	oracleSteps = read("almanac_oracle_steps_total", counter, "steps", nil,
		"Times that oracle time jumped forward because it was too far behind the median wall clock.")
	oracleStepped = read("almanac_oracle_stepped_seconds_total", counter, "seconds", nil,
		"Total size of the forward jumps of oracle time.")
	oracleContinued = read("almanac_oracle_continued_total", counter, "times", nil,
		"Failovers in which oracle time jumped forward to the upper bound that the previous oracle had "+
			"persisted.")
	oracleTransfers = read("almanac_oracle_transfers_total", counter, "times", nil,
		"Times that this node transferred leadership of the system range because its own clock was wrong.")
	oracleBoundRetries = read("almanac_oracle_bound_retries_total", counter, "times", nil,
		"Times that the oracle retried persisting its timestamp upper bound because the write was not "+
			"applied in time. An increase means that the system range is slow.")
	oracleBoundStalls = read("almanac_oracle_bound_stalls_total", counter, "requests", nil,
		"Timestamp requests rejected because the oracle had reached its persisted upper bound.")

	sessionsOpen = read("almanac_sessions_open", gauge, "sessions", nil,
		"Subscription sessions on ranges that this node leads. A subscriber has one session for each "+
			"range of its topic.")
	eventsOverdue = read("almanac_events_overdue_seconds", gauge, "seconds", nil,
		"How overdue the oldest event is that should have fired but has not, in ranges that this node "+
			"leads.")
	eventsPending = read("almanac_events_pending", gauge, "events", nil,
		"Events that are not due yet, in ranges that this node leads.")
	eventsUndelivered = read("almanac_events_undelivered", gauge, "events", nil,
		"Due events that have not been delivered yet, counted once per consumer group, in ranges that "+
			"this node leads.")
	eventsInFlight = read("almanac_events_in_flight", gauge, "events", nil,
		"Events delivered to consumers and not yet acked, in ranges that this node leads.")
	eventsRetrying = read("almanac_events_retrying", gauge, "events", nil,
		"Events in the retry lists of consumer groups, in ranges that this node leads.")
	eventsDead = read("almanac_events_dead", gauge, "events", nil,
		"Events in dead-letter queues, in ranges that this node leads.")
	partitionsPaused = read("almanac_partitions_paused", gauge, "partitions", []string{"reason"},
		"Partitions in which a consumer group that has members receives no new events, by reason: paused "+
			"(by a user), window_full, retry_full or memory.")
	groupLag = read("almanac_group_lag_events", gauge, "events", []string{"topic", "group"},
		"Due events that a consumer group has not finished processing, in ranges that this node leads. "+
			"Groups beyond --metrics-groups are summed in a group named other with an empty topic.")
	groupAge = read("almanac_group_lag_seconds", gauge, "seconds", []string{"topic", "group"},
		"Time since the oldest event in a consumer group's lag became due.")
	eventsPublished = counted("almanac_events_published_total", counter, "events", []string{"result"},
		"Events that publishers sent to this node, by result: accepted, duplicate or failed.").
		draw(chartIncrease, "accepted")
	eventsCancelled = counted("almanac_events_cancelled_total", counter, "events", []string{"answer"},
		"Events that this node's clients tried to cancel, by result.")
	eventsDelivered = counted("almanac_events_delivered_total", counter, "events", nil,
		"Deliveries to this node's subscribers, including redeliveries.").draw(chartIncrease)
	eventsRedelivered = counted("almanac_events_redelivered_total", counter, "events", nil,
		"Deliveries of an event that had already been delivered to the same consumer group.")
	deliveryLateness = measured("almanac_delivery_lateness_seconds", latenessBuckets, "seconds", nil,
		"Time from an event's due time to its first delivery to a consumer group, with millisecond "+
			"resolution. Includes the initial backlog of a new group.").draw(chartMax)
	eventsAcked = counted("almanac_events_acked_total", counter, "events", []string{"outcome"},
		"Events that this node's subscribers acked or nacked, by outcome: done, already (settled "+
			"earlier), not_found, window_full, expired (the delivery is no longer valid), retrying, dead or "+
			"failed.")

	eventsSettled = counted("almanac_events_settled_total", counter, "events", []string{"as"},
		"Results of deliveries to consumer groups, in ranges that this node leads: acked, failed (will be "+
			"retried) or dead (moved to the dead-letter queue).")
	eventsRefused = counted("almanac_events_refused_total", counter, "events", []string{"by"},
		"Events rejected by ranges that this node leads, by the topic limit that was exceeded: quota or "+
			"rate.")
	eventsDropped = counted("almanac_events_dropped_total", counter, "events", nil,
		"Events that a hard retention limit deleted before a consumer group had processed them, in ranges "+
			"that this node leads.")
	retentionFreed = counted("almanac_retention_freed_bytes_total", counter, "bytes", nil,
		"Bytes of events that retention deleted, in ranges that this node leads.")
	sweeps = counted("almanac_sweeps_total", counter, "partitions", nil,
		"Retention passes. Each pass deletes a partition's expired events, message IDs, dead letters and "+
			"request deduplication records.")

	requestDuration = measured("almanac_request_duration_seconds", durationBuckets, "seconds",
		[]string{"service", "method", "code"},
		"Time from receiving a call to responding to it. Includes calls within KV.Stream and acks within "+
			"Events.Subscribe (method Ack).")
	writes = counted("almanac_writes_total", counter, "writes", nil,
		"Successful key writes by this node's clients. Every transaction counts as one write.").draw(chartIncrease)
	transactions = counted("almanac_transactions_total", counter, "transactions", []string{"ranges", "end"},
		"Optimistic transactions of this node's clients, by ranges (one or several) and end: committed, "+
			"conflict (another write changed the read set), unknown (the deadline expired) or `refused` (any "+
			"other error).")
	transactionAttempts = measured("almanac_transaction_attempts", attemptBuckets, "attempts", nil,
		"Commit attempts that this node made per transaction. More than one indicates contention.")
	transactionDuration = measured("almanac_transaction_duration_seconds", durationBuckets, "seconds",
		[]string{"ranges"},
		"Time from receiving a transaction to committing it, by ranges (one or several). Excludes "+
			"transactions that did not commit.")
	lockWait = measured("almanac_lock_wait_seconds", durationBuckets, "seconds", nil,
		"Time that requests on this node waited for transaction locks. Excludes requests that encountered "+
			"no lock.")
	locksHeld = read("almanac_locks", gauge, "locks", nil,
		"Locks held by multi-range transactions, in ranges that this node leads.")
	locksOldest = read("almanac_locks_oldest_seconds", gauge, "seconds", nil,
		"Age of the oldest transaction lock. `almanac cluster locks` shows why it is still held.")
	commandsParked = read("almanac_commands_parked", gauge, "commands", nil,
		"Writes that are waiting in a lock wait queue for a conflicting transaction to finish, in ranges "+
			"that this node leads.")
	guardsWaiting = read("almanac_guards_waiting", gauge, "events", nil,
		"Due events whose guards have not been evaluated yet, in ranges that this node leads. At most "+
			"1,000 are counted per range.")
	transactionRecoveries = counted("almanac_transaction_recoveries_total", counter, "transactions",
		[]string{"outcome"},
		"Recoveries that this node ran for transactions whose coordinator was unresponsive, by outcome: "+
			"committed, aborted, unanswered (a range did not respond, so the recovery will be retried) or "+
			"alive (the coordinator was still active, so nothing was done).")
	requestsInFlight = counted("almanac_requests_in_flight", gauge, "requests", nil,
		"Calls in flight, excluding calls within streams.")
	requestsRefused = counted("almanac_requests_refused_total", counter, "requests", []string{"by"},
		"Requests that admission control rejected as busy, by reason: memory (the memory budget for "+
			"requests is exhausted) or range (the range is overloaded).")
	streamsOpen = counted("almanac_streams_open", gauge, "streams", []string{"service", "method"},
		"Open client streams.")
	streamsEnded = counted("almanac_streams_ended_total", counter, "streams", []string{"service", "method", "code"},
		"Client streams that have ended.")

	transportMessages = counted("almanac_transport_messages_total", counter, "messages", []string{"class", "direction"},
		"Messages between nodes, by class (replication, calls, bulk) and direction (sent, received).")
	transportBytes = counted("almanac_transport_bytes_total", counter, "bytes", []string{"class", "direction"},
		"Bytes of messages between nodes, by class and direction.")
	transportDropped = counted("almanac_transport_dropped_messages_total", counter, "messages", []string{"class"},
		"Messages dropped because the send queue was full or the peer was unreachable.")
	transportConnects = counted("almanac_transport_connects_total", counter, "connections", []string{"class"},
		"Connections established to peers. A steady increase means that connections keep breaking.")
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
		"Failed flushes, compactions and removals of old log files. The node retries them.")
	storeCorruptions = counted("almanac_store_corruptions_total", counter, "errors", []string{"store"},
		"Corruptions detected: checksum mismatches when reading a file, and logs whose end is missing.")
	storeFlushes = counted("almanac_store_flushes_total", counter, "flushes", []string{"store"},
		"Memtables flushed to disk.")
)
