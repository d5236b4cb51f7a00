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

// chart specifies what the points in a metric's dashboard chart measure. Each node keeps the points
// for the last hour.
type chart uint8

const (
	noChart       chart = iota
	chartIncrease       // the counter's increase during the interval
	chartMax            // the longest duration observed during the interval
)

// table lists all metrics. The file docs/reference/metrics.md is generated from it, in the same
// order.
var table []*metric

// counted defines a metric that is updated as things happen, rather than read at scrape time.
func counted(name string, kind kind, unit string, labels []string, help string) *metric {
	m := &metric{name: name, kind: kind, unit: unit, labels: labels, help: help}
	table = append(table, m)
	return m
}

// measured defines a histogram metric with the given bucket boundaries.
func measured(name string, bounds []float64, unit string, labels []string, help string) *metric {
	m := counted(name, histogram, unit, labels, help)
	m.bounds = bounds
	return m
}

// read defines a metric whose value is computed when Prometheus scrapes it.
func read(name string, kind kind, unit string, labels []string, help string) *metric {
	m := counted(name, kind, unit, labels, help)
	m.desc = prometheus.NewDesc(name, help, labels, nil)
	return m
}

// draw adds a dashboard chart for the metric. If label values are given, the chart shows only the
// series with those values.
func (m *metric) draw(c chart, labels ...string) *metric {
	m.chart, m.chartLabels = c, labels
	return m
}

// These are the metric definitions. The consumer group metrics are the only ones whose labels
// contain user-chosen names. Options.Groups limits their cardinality.
var (
	nodeInfo = read("almanac_node_info", gauge, "", []string{"version"},
		"Always 1. The label `version` holds the node's version of Almanac.")
	nodeUp = read("almanac_node_up", gauge, "", nil,
		"1 if the node can serve, or 0 if it has failed and must be restarted.")
	nodeMember = read("almanac_node_member", gauge, "", nil,
		"1 if the node has joined a cluster, otherwise 0.")
	nodeMemoryLimit = read("almanac_node_memory_limit_bytes", gauge, "bytes", nil,
		"Memory budget set by --memory.")
	memoryBudget = read("almanac_memory_budget_bytes", gauge, "bytes", []string{"part"},
		"Share of the memory budget that each component has. The share `queues` (send queues to other nodes) applies "+
			"separately to each peer and message class.")
	memoryUsed = read("almanac_memory_used_bytes", gauge, "bytes", []string{"part"},
		"Memory that each component uses. Components that do not measure their usage are omitted.")
	nodeDiskSize = read("almanac_node_disk_size_bytes", gauge, "bytes", nil,
		"Size of the file system that holds the data directory.")
	nodeDiskFree = read("almanac_node_disk_free_bytes", gauge, "bytes", nil,
		"Free space on the file system that holds the data directory.")
	nodeDiskScarce = read("almanac_node_disk_scarce", gauge, "", nil,
		"1 if free disk space is below the node's reserve, otherwise 0. Below the reserve, ranges that this node "+
			"leads reject new data. The reserve is 5% of the disk, but at least 64 MiB and at most 1 GiB. It never "+
			"exceeds a quarter of the disk.")
	nodeDiskDelay = read("almanac_node_disk_delay_seconds", gauge, "seconds", nil,
		"How long the node currently waits for its disk: the longest of the log's unfinished fsync, its previous "+
			"fsync, and an unfinished operation of the state store.")
	nodeLinkBroken = read("almanac_node_link_broken", gauge, "", []string{"peer"},
		"1 for each peer that this node reaches only through a third node. The label is the peer's node ID.")
	nodesDead = read("almanac_nodes_dead", gauge, "nodes", nil,
		"Nodes of the cluster that send no heartbeats. It is missing while this node cannot reach placement.")
	nodeLogDropped = read("almanac_log_lines_dropped_total", counter, "lines", nil,
		"Log lines dropped because the log output was not read fast enough.")
	nodeAuditLost = read("almanac_audit_lines_lost_total", counter, "lines", nil,
		"Lines that could not be written to the audit log (`--audit`).")
	nodeClockError = read("almanac_node_clock_error_seconds", gauge, "seconds", nil,
		"How far this node's wall clock is ahead of the median clock; negative if it is behind. It is 0 while the "+
			"difference is within `--max-clock-offset`.")
	nodeCertificate = read("almanac_node_certificate_end_seconds", gauge, "seconds", nil,
		"Expiry time of the node's certificate, as a Unix time. 0 if the node does not use TLS.")
	scrubLastSuccess = read("almanac_scrub_last_success_timestamp_seconds", gauge, "seconds", nil,
		"Unix time at which the last complete verification of the node's files began. It is missing until the first "+
			"one has ended.")
	replicasDamaged = read("almanac_replicas_damaged", gauge, "replicas", nil,
		"Replicas on this node that have lost their data to corruption, and have not been repaired yet.")
	upgradeFinalized = read("almanac_upgrade_finalized", gauge, "", nil,
		"1 if the cluster has enabled all features of this node's release, and 0 until the upgrade is finalized.")
	backupLastSuccess = read("almanac_backup_last_success_timestamp_seconds", gauge, "seconds", nil,
		"Unix time of the snapshot in the cluster's last successful backup; 0 if there is none. Only the leader of "+
			"the system range reports it.")
	backupInterval = read("almanac_backup_interval_seconds", gauge, "seconds", nil,
		"Interval of the `almanac backup run` that made the last successful backup; 0 if another command made it. "+
			"Only the leader of the system range reports it.")

	rangesHeld = read("almanac_ranges_held", gauge, "ranges", nil,
		"Ranges with a replica on this node.")
	rangesLed = read("almanac_ranges_led", gauge, "ranges", nil,
		"Ranges that this node leads.")
	rangesServing = read("almanac_ranges_serving", gauge, "ranges", nil,
		"Ranges that this node leads and is ready to serve. The value is normally equal to `almanac_ranges_led`, but "+
			"is briefly lower after an election.")
	rangesAsleep = read("almanac_ranges_asleep", gauge, "ranges", nil,
		"Ranges whose replica on this node hibernates, because its Raft group is idle. While the system range is "+
			"down, such a range counts as led and serving until a request finds that it has no quorum.")
	rangesLeaderless = read("almanac_ranges_without_leader", gauge, "ranges", nil,
		"Ranges that have a replica on this node but no known leader. Writes to these ranges through this node "+
			"cannot succeed.")
	rangesApplyLag = read("almanac_ranges_max_apply_lag_entries", gauge, "log entries", nil,
		"Largest number of log entries that any replica on this node has committed but not yet applied.")
	rangesUncommitted = read("almanac_ranges_max_uncommitted_entries", gauge, "log entries", nil,
		"Largest number of log entries that are waiting for a quorum in any range that this node leads.")
	historyBytes = read("almanac_history_bytes", gauge, "bytes", nil,
		"Size of old key versions (overwritten or deleted) in ranges that this node leads. Includes versions that "+
			"are waiting for garbage collection.")
	historyFreed = counted("almanac_history_freed_bytes_total", counter, "bytes", nil,
		"Bytes of old key versions that MVCC garbage collection deleted on this node.")

	watchesOpen = read("almanac_watches", gauge, "watches", nil, "Watches that this node serves.")
	watchesSlow = read("almanac_watches_slow", gauge, "watches", nil,
		"Watches that are catching up with earlier changes, or whose clients do not keep up.")
	watchesLag = read("almanac_watches_lag_seconds", gauge, "seconds", nil,
		"Age of the oldest closed timestamp among the ranges that this node watches. It normally stays below 2 s. "+
			"It grows while a range is unreachable or a transaction holds locks, and its watches then wait.")
	leasesHeld    = read("almanac_key_leases", gauge, "leases", nil, "Key leases in the ranges that this node leads.")
	leasesExpired = counted("almanac_key_leases_expired_total", counter, "leases", nil,
		"Key leases that expired in the ranges that this node leads.")

	readsServed = read("almanac_reads_total", counter, "reads", []string{"path"},
		"Reads served by this node's replicas. The label `path` shows how the replica made sure that its data was "+
			"current: `clean` (it already knew), `tail` (it queried the tail of its chain), `orderer` (it queried "+
			"the Raft leader or chain head) or `local` (no check, because the read allowed stale data).").
		draw(chartIncrease)
	chainQuestions = read("almanac_chain_questions_total", counter, "questions", nil,
		"Queries that this node's replicas sent to the tail of their chain to learn which writes are committed. "+
			"Several reads may share one query.")
	chainLease = read("almanac_chain_lease_seconds", gauge, "seconds", nil,
		"Time left on this node's chain lease. While the lease lasts, the node's chain replicas can serve a read "+
			"without querying the tail, unless the key has a write in progress.")
	chainReplicas = read("almanac_chain_replicas", gauge, "replicas", []string{"role"},
		"Chain replicas on this node, by role: `serving` (a full member), `joining` (accepts new writes but may lack "+
			"earlier ones), `syncing` (is receiving the data that it lacks) or `out` (does not participate).")
	chainDirty = read("almanac_chain_dirty_entries", gauge, "log entries", nil,
		"Log entries that this node's chain replicas have accepted but not yet applied. Before a replica reads a key "+
			"written by such an entry, it must query the tail of its chain.")
	rangeSplits = counted("almanac_range_splits_total", counter, "splits", []string{"cause"},
		"Splits of ranges. Only the leader of the system range counts them. The label `cause` is `command` "+
			"(requested by a user or a restore), `size` or `load`.")
	rangeMerges = counted("almanac_range_merges_total", counter, "merges", []string{"result"},
		"Merges of ranges that have ended. Only the leader of the system range counts them. The label `result` is "+
			"`merged` or `aborted`.")
	chainChanges = counted("almanac_chain_changes_total", counter, "changes", []string{"cause"},
		"Changes to the members or order of replication chains. Only the leader of the system range counts them. The "+
			"label `cause` is one of: `command` (requested by a user), `silent` (a node is unresponsive or has lost "+
			"its data), `leaving` (the head is about to leave), `failing` (a replica is delaying the others, or its "+
			"node is stopping), `restarted`, `repaired`, `replaced`, `unfed` (the tail cannot reach a replica that "+
			"needs to catch up), `balance` (the head moves to another node) or `protocol` (a switch to or from Raft).")
	chainsUnavailable = counted("almanac_chains_unavailable", gauge, "chains", nil,
		"Replication chains that are unavailable because none of their up-to-date replicas is reachable. Only the "+
			"leader of the system range reports this metric.")
	repairBytes = counted("almanac_repair_bytes_total", counter, "bytes", []string{"by"},
		"Bytes that this node's replicas received in order to catch up, by method: snapshot, or log "+
			"(only in chains).")

	oraclePhase = read("almanac_oracle_phase", gauge, "", []string{"phase"},
		"1 for the current phase of this node's timestamp oracle, and 0 for the other phases. The phases are `idle` "+
			"(this node does not lead the system range), `anchoring` (collecting the voters' clocks to set oracle "+
			"time), `starting` (applying the first log entry of the new term), `waiting` (until oracle time passes "+
			"the previous oracle's upper bound) and `issuing` (normal operation).")
	oracleIssued = read("almanac_oracle_issued_total", counter, "timestamps", nil,
		"Timestamps that the oracle has issued. Only the leader of the system range exports the oracle metrics, "+
			"except for `almanac_oracle_phase`, which every node exports.")
	oracleOffset = read("almanac_oracle_clock_offset_seconds", gauge, "seconds", []string{"node"},
		"How far a node's wall clock is ahead of the median clock; negative if it is behind. Covers the nodes that "+
			"are voters of the system range.")
	oracleOutside = read("almanac_oracle_clocks_outside", gauge, "nodes", nil,
		"Voters of the system range whose wall clock differs from the median by more than "+
			"--max-clock-offset.")
	oracleAhead = read("almanac_oracle_ahead_seconds", gauge, "seconds", nil,
		"How far oracle time (the source of the cluster's timestamps) is ahead of the nodes' median wall clock. The "+
			"oracle corrects the difference gradually.")
	oracleRounds = read("almanac_oracle_rounds_total", counter, "rounds", []string{"result"},
		"Rounds in which the timestamp oracle polled the wall clocks of the system range's voters, by result: "+
			"`majority` (a quorum responded) or `failed`.")
	oracleSteps = read("almanac_oracle_steps_total", counter, "steps", nil,
		"Times that the timestamp oracle moved its clock forward in one jump, because the clock was too far behind "+
			"the nodes' median wall clock.")
	oracleStepped = read("almanac_oracle_stepped_seconds_total", counter, "seconds", nil,
		"Total time that the timestamp oracle's clock skipped by jumping forward.")
	oracleContinued = read("almanac_oracle_continued_total", counter, "times", nil,
		"Failovers in which the new timestamp oracle moved its clock forward to the previous oracle's persisted "+
			"upper bound. The jump keeps timestamps increasing.")
	oracleTransfers = read("almanac_oracle_transfers_total", counter, "times", nil,
		"Times that this node transferred leadership of the system range because its own clock was wrong.")
	oracleBoundRetries = read("almanac_oracle_bound_retries_total", counter, "times", nil,
		"Times that the oracle retried persisting its timestamp upper bound because the write was not "+
			"applied in time. An increase means that the system range is slow.")
	oracleBoundStalls = read("almanac_oracle_bound_stalls_total", counter, "requests", nil,
		"Timestamp requests that the oracle rejected because it had reached its persisted upper bound and had not "+
			"yet persisted a higher one.")

	sessionsOpen = read("almanac_sessions_open", gauge, "sessions", nil,
		"Subscription sessions on ranges that this node leads. A subscriber has one session for each "+
			"range of its topic.")
	eventsOverdue = read("almanac_events_overdue_seconds", gauge, "seconds", nil,
		"How overdue the oldest event that has not fired yet is, in ranges that this node leads.")
	eventsPending = read("almanac_events_pending", gauge, "events", nil,
		"Events that are not due yet, in ranges that this node leads.")
	eventsUndelivered = read("almanac_events_undelivered", gauge, "events", nil,
		"Due events that have not been delivered yet, counted once per consumer group, in ranges that "+
			"this node leads.")
	eventsInFlight = read("almanac_events_in_flight", gauge, "events", nil,
		"Events delivered to consumers and not yet acked, in ranges that this node leads.")
	eventsRetrying = read("almanac_events_retrying", gauge, "events", nil,
		"Events that are waiting for redelivery in the retry lists of consumer groups, in ranges that this node leads.")
	eventsDead = read("almanac_events_dead", gauge, "events", nil,
		"Events in dead-letter queues, in ranges that this node leads.")
	partitionsPaused = read("almanac_partitions_paused", gauge, "partitions", []string{"reason"},
		"Partitions in which a consumer group has members but receives no new events. The label `reason` is `paused` "+
			"(by a user), `window_full` (too many events were acked after one that is still unacked), `retry_full` "+
			"(too many events await redelivery) or `memory` (the node's memory limit for unacked events is reached).")
	groupLag = read("almanac_group_lag_events", gauge, "events", []string{"topic", "group"},
		"Due events that a consumer group has not finished processing, in ranges that this node leads. "+
			"`--metrics-groups` limits how many groups have their own series. The remaining groups are summed in one "+
			"series, with the group `other` and an empty topic.")
	groupAge = read("almanac_group_lag_seconds", gauge, "seconds", []string{"topic", "group"},
		"Age of the oldest event that a consumer group has not finished processing, measured from the event's "+
			"due time.")
	groupReadyAge = read("almanac_group_ready_seconds", gauge, "seconds", []string{"topic", "group"},
		"How long a consumer group's oldest unfinished job has been ready or running. Snoozes and backoffs do not "+
			"count, and neither do the jobs of an ordered group that wait behind them.")
	groupBlockedKeys = read("almanac_group_blocked_keys", gauge, "keys", []string{"topic", "group"},
		"Ordering keys of an ordered group that dead letters block, in ranges that this node leads.")
	eventsPublished = counted("almanac_events_published_total", counter, "events", []string{"result"},
		"Events that publishers sent to this node, by result: accepted, duplicate or failed.").
		draw(chartIncrease, "accepted")
	eventsCancelled = counted("almanac_events_cancelled_total", counter, "events", []string{"answer"},
		"Events that this node's clients tried to cancel, by result: `cancelled` (before it was due), `withdrawn` "+
			"(due, but not yet delivered), `handed_out` (possibly delivered already), `already_cancelled` or "+
			"`not_found`.")
	eventsDelivered = counted("almanac_events_delivered_total", counter, "events", nil,
		"Deliveries to this node's subscribers, including redeliveries.").draw(chartIncrease)
	eventsRedelivered = counted("almanac_events_redelivered_total", counter, "events", nil,
		"Deliveries of an event that had already been delivered to the same consumer group.")
	deliveryLateness = measured("almanac_delivery_lateness_seconds", latenessBuckets, "seconds", nil,
		"Time from an event's due time to its first delivery to a consumer group, with millisecond resolution. A new "+
			"group that starts with a backlog of old events causes high values.").draw(chartMax)
	eventsAcked = counted("almanac_events_acked_total", counter, "events", []string{"outcome"},
		"Events that this node's subscribers acked or nacked, by outcome: `done` (acked), `already` (acked or nacked "+
			"earlier), `not_found` (no such due event), `window_full` (the group's ack window or retry list is "+
			"full), `expired` (the delivery is no longer valid), `retrying` (will be redelivered), `dead` (in the "+
			"dead-letter queue) or `failed` (an error occurred).")

	eventsSettled = counted("almanac_events_settled_total", counter, "events", []string{"as"},
		"Results of deliveries to consumer groups, in ranges that this node leads: acked, failed (will be "+
			"retried), dead (moved to the dead-letter queue) or expired (could not start in time).")
	scheduleRuns = counted("almanac_schedule_runs_total", counter, "runs", []string{"result"},
		"Runs of schedules, in ranges that this node leads: `published`, `skipped` (too long overdue after an "+
			"outage) or `overlapping` (skipped because the previous run was unfinished).")
	pushRequests = counted("almanac_push_requests_total", counter, "requests", []string{"result"},
		"Attempts of this node to push an event to a URL: `acked` (a 2xx status), `unavailable` (a sign of an "+
			"outage, such as a timeout or 503) or `failed` (any other result, which nacks the event).")
	eventsRefused = counted("almanac_events_refused_total", counter, "events", []string{"by"},
		"Events that were rejected because they exceeded a limit of their topic, in ranges that this node leads. The "+
			"label `by` names the limit: `quota` or `rate`.")
	eventsDropped = counted("almanac_events_dropped_total", counter, "events", nil,
		"Events that a hard retention limit deleted before a consumer group had processed them, in ranges "+
			"that this node leads.")
	retentionFreed = counted("almanac_retention_freed_bytes_total", counter, "bytes", nil,
		"Bytes of events that retention deleted, in ranges that this node leads.")
	sweeps = counted("almanac_sweeps_total", counter, "partitions", nil,
		"Retention passes. Each pass deletes the expired data of one partition: events, message IDs, dead letters "+
			"and request deduplication records.")

	requestDuration = measured("almanac_request_duration_seconds", durationBuckets, "seconds",
		[]string{"service", "method", "code"},
		"Time from receiving a call to responding to it. Includes each call within a `KV.Stream` stream. Acks within "+
			"an `Events.Subscribe` stream are included as the method `Ack`.")
	writes = counted("almanac_writes_total", counter, "writes", nil,
		"Successful key writes by this node's clients. Every transaction counts as one write.").draw(chartIncrease)
	transactions = counted("almanac_transactions_total", counter, "transactions", []string{"ranges", "end"},
		"Optimistic transactions of this node's clients. The label `ranges` shows whether the transaction involved "+
			"`one` range or `several`. The label `end` is the outcome: `committed`, `conflict` (another write "+
			"changed data that the transaction had read), `unknown` (the deadline expired) or `refused` (any other "+
			"error).")
	transactionAttempts = measured("almanac_transaction_attempts", attemptBuckets, "attempts", nil,
		"Commit attempts that this node made per transaction. More than one indicates contention.")
	transactionDuration = measured("almanac_transaction_duration_seconds", durationBuckets, "seconds",
		[]string{"ranges"},
		"Time from receiving a transaction to committing it. The label `ranges` shows whether the transaction "+
			"involved `one` range or `several`. Excludes transactions that did not commit.")
	lockWait = measured("almanac_lock_wait_seconds", durationBuckets, "seconds", nil,
		"Time that requests on this node waited for transaction locks. Excludes requests that encountered "+
			"no lock.")
	locksHeld = read("almanac_locks", gauge, "locks", nil,
		"Locks held by multi-range transactions, in ranges that this node leads.")
	locksOldest = read("almanac_locks_oldest_seconds", gauge, "seconds", nil,
		"Age of the oldest transaction lock. Run `almanac cluster locks` to see why the lock is still held.")
	commandsParked = read("almanac_commands_parked", gauge, "commands", nil,
		"Writes that are waiting in a lock wait queue for a conflicting transaction to finish, in ranges "+
			"that this node leads.")
	guardsWaiting = read("almanac_guards_waiting", gauge, "events", nil,
		"Due events whose guard (a condition on keys) has not been evaluated yet, in ranges that this node leads. At "+
			"most 1,000 events are counted per range.")
	transactionRecoveries = counted("almanac_transaction_recoveries_total", counter, "transactions",
		[]string{"outcome"},
		"Attempts by this node to finish a transaction whose coordinator seemed unresponsive. The label `outcome` is "+
			"`committed`, `aborted`, `unanswered` (a range did not respond, so the attempt will be repeated) or "+
			"`alive` (the coordinator was still active, so nothing was done).")
	requestsInFlight = counted("almanac_requests_in_flight", gauge, "requests", nil,
		"Client calls that this node is currently handling. Excludes calls within streams.")
	requestsRefused = counted("almanac_requests_refused_total", counter, "requests", []string{"by"},
		"Requests that this node rejected, by reason: `memory` (the memory budget for requests is exhausted), "+
			"`range` (the range is overloaded), `polls` (too many polls or streams are open over HTTP), "+
			"`rate` (a user's rate limit) or `quota` (a keyspace's quota).")
	slowRequests = counted("almanac_slow_requests_total", counter, "requests", nil,
		"Requests that took longer than `--slow-request`, including those that the log omits.")
	spansDropped = counted("almanac_trace_spans_dropped_total", counter, "spans", nil,
		"Spans that were lost because the export queue was full or the collector did not accept them.")
	logSync = measured("almanac_log_sync_seconds", durationBuckets, "seconds", nil,
		"Time to write and fsync one group of log entries on this node.")
	commitDuration = measured("almanac_commit_seconds", durationBuckets, "seconds", nil,
		"Time from appending a command to the log until it is committed and applied, in ranges that this node leads.")
	timestampWait = measured("almanac_timestamp_wait_seconds", durationBuckets, "seconds", nil,
		"Time that this node waited for a batch of timestamps from the timestamp oracle.")
	streamsOpen = counted("almanac_streams_open", gauge, "streams", []string{"service", "method"},
		"Open client streams.")
	streamsEnded = counted("almanac_streams_ended_total", counter, "streams", []string{"service", "method", "code"},
		"Client streams that have ended.")

	transportMessages = counted("almanac_transport_messages_total", counter, "messages", []string{"class", "direction"},
		"Messages between nodes, by class (replication, calls, bulk, control, writes) and direction (sent, received).")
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
		"1 if writes to the store are stalled, waiting for flushes and compactions; otherwise 0.")
	storeSlow = counted("almanac_store_slow_operations_total", counter, "operations", []string{"store"},
		"Disk operations that took longer than 2 s.")
	storeFull = counted("almanac_store_disk_full_total", counter, "operations", []string{"store"},
		"Disk operations that failed because the disk was full.")
	storeErrors = counted("almanac_store_background_errors_total", counter, "errors", []string{"store"},
		"Failed flushes, compactions and removals of old log files. The node retries them.")
	storeCorruptions = counted("almanac_store_corruptions_total", counter, "errors", []string{"store"},
		"Corruptions detected in the store. Counts checksum mismatches in files, and replica logs that have lost "+
			"their last entries.")
	storeFlushes = counted("almanac_store_flushes_total", counter, "flushes", []string{"store"},
		"Memtables flushed to disk.")
)
