// Package simtest contains the deterministic simulation tests. They run whole clusters in one
// goroutine, with simulated time, network, disks and power, and check the results that clients
// received against the invariants of docs/internals/design.md. The store, scheduler, replicas,
// dispatcher, oracle, Raft, the state machine and the members' session machines are the product's
// code. The simulator provides the clocks, transport, storage engines and clients. Two runs with
// the same seed are bit-for-bit identical. The package contains only tests.
//
// # Running
//
//	go test ./internal/test/simtest                         two seeds and a few short tests
//	go test ./internal/test/simtest -v -search 5m -procs 2  all workloads for 5 minutes, two runs at a time
//	go test ./internal/test/simtest -seed 17                one seed; -v prints its whole trace
//	go test ./internal/test/simtest -run Seeds -seeds 50    50 seeds in sequence
//	go test ./internal/test/simtest -protocol chain -seed 1 one seed with chain replication
//
// With ALMANAC_FULL=1, the first command runs all tests, with a dozen seeds. -simtime 5m extends
// the period in which faults are injected, and -first selects the first seed. The report of a
// violation contains the seed, the command that replays it, and the last lines of the trace. See
// README.md for more commands.
//
// # What happens in a run
//
// A cluster of one, three or five nodes holds the system range, the range of the default keyspace
// and two ranges of a topic. In every third run, the keys are stored in two chains. Key ranges and
// event ranges split occasionally. The workload has these parts:
//
//   - Key clients get, put, compare-and-swap and delete a few keys through any node. Most of them
//     call the replicas directly, and one calls a node's router. They also read snapshots at a
//     timestamp, repeat those reads on other nodes, and raise the GC threshold.
//   - With -moves, transaction clients update accounts, lists and marker keys in several ranges at
//     once, and publish, cancel, reschedule and ack events in the same transactions. Some of these
//     events have guards, which read the lists or a keyspace that is deleted during the run. Some
//     transactions also write to keyspaces and topics that are deleted during the run.
//   - Publishers publish events that are due immediately or later, and another client cancels or
//     reschedules some of them.
//   - The members of two consumer groups ack most events, nack some, and dead-letter a few. A
//     client cancels some of the dead-lettered events, and later redrives them. In every second
//     run, a third group is reset occasionally, and then receives events that it has already
//     settled.
//   - With -working, workers replace the key clients and those members. They stream or poll, run
//     short and long jobs, extend deadlines, and reconnect through other nodes.
//   - With -stepping, some jobs have steps, waits and signals. Some of them restart, and an
//     operator rewinds those, whether they are running, suspended or dead.
//
// Meanwhile, the simulator injects faults:
//
//   - Nodes are killed or lose power, lose their unsynced data, and restart. This can happen at any
//     time, even in the middle of a worker iteration or during startup. All nodes can lose power
//     together.
//   - A node loses its disks, and placement replaces its replicas.
//   - In every sixth run, the cluster grows: ranges split more often, replicas move between nodes,
//     and nodes join and leave.
//   - A disk is slow, or fails a single write, fsync or flush.
//   - Nodes pause, and one wall clock at a time jumps.
//   - The network is cut in one or both directions, and delays, drops, duplicates and reorders
//     messages.
//   - Leaders are instructed to transfer their leadership.
//
// The seed also determines the sizes of queues, caches and messages, which are all small. At the
// end, all faults stop and the cluster gets time to recover. A test that has run at least a dozen
// seeds fails if some kind of fault never occurred.
//
// # What is checked
//
// The numbers refer to the invariants and rules in docs/internals/design.md.
//
//   - 1: Every acknowledged write is in the history of every replica, at its timestamp. This also
//     holds if a chain loses all replicas but one.
//   - 2, 9: The operations on each key are linearizable (package lincheck). Timestamps agree with
//     real time: the timestamp of an operation is above all that were known when it began.
//   - 3: Each group receives all acknowledged events, and none before its due time. The check uses
//     true time, and allows for the largest offset of a clock that is not faulty.
//   - 4: No group receives an event whose cancellation returned "cancelled" or "withdrawn".
//   - 5: A group's cursor never decreases as the applied index increases.
//   - 6: When a group in ordered mode first receives an event, it has finished all earlier events
//     with the same ordering key, as shown by the acks of their latest deliveries. A dead letter
//     counts as finished only if its member gave up, or if it was cancelled or purged.
//   - 7: Replicas apply the same entries at the same indexes, a term has at most one leader, and at
//     the end all replicas have byte-for-byte the same state.
//   - S6: A node stops if its disk fails.
//   - K3, E2: The last timestamp and the clock of a range never decrease.
//   - K11, K13: Transactions, single writes and snapshot reads are strictly serializable: one
//     serial order explains all their reads and writes, and it agrees with real time. Some
//     transactions transfer amounts between accounts, and the total is the same at every revision.
//     An event takes effect exactly once if one transaction both acks it and writes its effect. The
//     lock counts of replicas are correct, and no lock remains at the end.
//   - E9: A guard is decided exactly once, and not before its event is due. Groups receive the
//     event if and only if the guard held at the revision of the decision.
//   - E13: While a worker is alive and within its deadline, no other job with its event or its
//     ordering key starts, and its extensions and its ack count. The events of a dead stream come
//     back before their deadlines.
//   - E15: A restart or a rewind takes effect at most once, and only on the history that its caller
//     has read. It keeps all other steps and signals, and no earlier delivery can write afterwards.
//   - S7: A backup contains every operation that finished before the backup began, and none that
//     began after the backup ended. If it contains an operation, it also contains all that finished
//     before that one. Its keys equal those of the cluster at the backup timestamp. The same holds
//     for a new cluster into which the backup is restored.
//   - K7: A read with bounded staleness is never older, and never misses more writes, than its
//     bound allows.
//   - K8: No read succeeds below an acknowledged GC threshold.
//   - 8: No two replicas on a node own the same key. Across the cluster, no two ranges that could
//     serve requests own the same key.
//   - R1: After each change, the ranges in the catalogue cover every key exactly once. At the end,
//     the catalogue matches the actual state of every range.
//   - R6: Once the cluster has converged, every range has the replicas that it should have, no node
//     has any other replica, and placement has no work left.
//   - 10: No slice or map that is reachable from a node's store has more elements than the node's
//     limits allow, and logs are truncated.
//   - 12: Each dead-lettered event is in its group's dead-letter queue exactly once.
//   - 13: Publishing with a message ID that is still reserved does not create a second event.
//   - The counters of partitions and groups, and the lag of groups, match the result of a scan.
//   - 11: A snapshot read at a timestamp returns the same result on any replica at any later time.
//   - The cluster recovers after the faults, no replica reports itself as broken, and no replica
//     keeps the others busy indefinitely.
//
// # Scripts and crash points
//
// TestScenarios runs the scripts in testdata. TestEveryPoint runs a small workload many times, and
// crashes a node at a different crash point each time. A crash point is a disk operation or a
// message of that node. TestEveryPointOfAChange does the same while a keyspace switches its
// replication protocol.
//
// # Mutation tests
//
//	go run ./internal/test/mutation/gotest ./internal/test/simtest -run Mutation
//
// A check is only useful if it can fail. TestMutationsAreDetected therefore injects bugs into the
// cluster, and requires that the checks detect each one within a limited number of seeds. With
// -mutationseeds 20, it prints how often and how soon they do. The table in mutation_test.go lists
// the bugs. Most are mutations of the product (package mutation), which need the command above. The
// others are in the simulated engines, clocks and network, and also run under plain `go test`.
package simtest
