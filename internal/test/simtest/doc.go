// Package simtest runs whole clusters in one goroutine. It simulates time, network, disks and
// power, and checks what clients saw against the invariants of DESIGN.md. The code of store,
// host, replica, dispatch, oracle, raft and state machine is the product's. The simulator
// provides clocks, transport, engines and clients. The same seed gives the same run, to the
// bit. It contains only tests.
//
// # Running
//
//	go test ./internal/test/simtest                         everything, with a dozen seeds
//	go test ./internal/test/simtest -v -search 5m -procs 2  new seeds for 5 minutes, in several processes
//	go test ./internal/test/simtest -seed 17                one seed; with -v its whole trace
//	go test ./internal/test/simtest -run Seeds -seeds 2000  2000 seeds, one after the other
//	go test ./internal/test/simtest -protocol chain -seed 1 the keys are in chains
//
// -simtime 5m makes the faults last longer, and -first chooses the first seed. The report of a
// violation has the seed, the command that replays it, and the last lines of the trace.
// README.md says more.
//
// # What happens in a run
//
// One, three or five nodes have the system range, the range of the default keyspace and two ranges
// of a topic. In every third run, two chains have the keys. Those of keys and of events split now
// and then. Clients get, put, compare-and-swap and delete a few keys through any node: most ask the
// replicas themselves, one a node's router. They read snapshots at timestamps, read them again at
// other nodes, and raise the horizon of history. With -moves, others change several ranges in one
// transaction: accounts, lists and marks, and they publish, cancel, move and ack events with that.
// Some events have guards, which look at the lists, or at a keyspace that is deleted under way.
// Some also write keyspaces and topics that are deleted under way. Publishers publish events that
// are due now or later, another client cancels and moves some, and members of two groups ack most
// of them. They refuse some, and give a few up. A client cancels some of these, and later has the
// group try them again. In every other run, a third group is reset now and then, and gets events
// again that it is done with.
//
// Meanwhile nodes are killed or lose power, at any moment, in the middle of a turn or while they
// start, lose data that was not synced, and restart. A node may lose its disks, and placement has
// its replicas replaced. In every sixth run the cluster grows: ranges split more often, replicas
// move between nodes, and nodes join and leave. All nodes lose power together. A disk fails once,
// in a write, a sync or a flush, or is slow. Nodes pause. The network is cut in one or both
// directions, and it delays, loses, repeats and reorders messages. One wall clock at a time jumps.
// Leaders are told to hand over. The seed decides the size of queues, caches and messages, which
// are all small. At the end all faults stop, and the cluster gets time to recover. A test that ran
// a dozen seeds fails if some kind of fault never happened.
//
// # What is checked
//
// The numbers are those of DESIGN.md's invariants.
//
//   - 1: Every acknowledged write is in the history of every replica, at its stamp. Chains may lose
//     all replicas but one.
//   - 2, 9: The operations on each key are linearizable (package lincheck). Timestamps agree
//     with real time: that of an operation is above all that were known when it began.
//   - 3: Each group gets all acknowledged events, and none before its due time. The judge is
//     true time less the largest offset of an honest clock.
//   - 4: Nobody gets an event whose cancel was answered "cancelled" or "withdrawn".
//   - 5: A group's cursor never falls as the applied index rises.
//   - 6: When a member of a group in ordered mode gets an event for the first time, the group is
//     done with all earlier ones of the same key, as acks of their latest deliveries say.
//   - 7: Replicas apply the same entries at the same indexes, a term has at most one leader,
//     and at the end all replicas have the same state to the byte.
//   - S6: A node whose disk failed stops.
//   - K3, E2: The last stamp and the clock of a range never fall.
//   - K11: One order explains what all transactions, single writes and snapshots found and wrote,
//     and it agrees with real time. What the accounts have together, between which some
//     transactions move amounts, is the same at every revision. An event whose ack is in the
//     transaction that writes its effect has one effect. Replicas count their locks right, and in
//     the end none is left.
//   - E9: A guard is decided once, and not before its event is due. Groups get the event if the
//     guard held at the revision that decided, and else nobody does.
//   - S7: A backup has all that was done before it began, nothing that began after it ended, and
//     nothing without what was done before that. Its keys are those that the cluster had at its
//     moment. So it is in a fresh cluster that the backup was restored into.
//   - K7: A read that may be old, or lack some writes, is never older than it allowed, and never
//     lacks more.
//   - K8: Nobody reads below an acknowledged horizon.
//   - 8: No two replicas of a node own the same key, and of all that could serve, no two anywhere.
//   - R1: The ranges in the catalogue cover every key exactly once after each change, and in the
//     end the catalogue has every range as it is.
//   - R6: At rest every range has the replicas that it should have, no node has any other, and
//     placement has nothing left to do.
//   - 10: No slice and no map that a node's store reaches has more elements than its limits
//     allow, and logs are truncated.
//   - 12: Each event that a group gave up is in its dead letters once.
//   - 13: A message id that is taken makes no second event.
//   - What partitions and groups count, and how far groups are behind, equals a scan.
//   - 11: Snapshots at a timestamp read the same at any replica later.
//   - The cluster recovers after the faults, no replica reports itself as broken, and none
//     keeps the others busy forever.
//
// # Scripts and single deaths
//
// TestScenarios plays the scripts in testdata. TestEveryPoint kills a node at each of its points in
// a small workload, one after the other. TestEveryPointOfAChange does so while keys change their
// protocol.
//
// # Planted bugs
//
//	go test -tags plant ./internal/test/simtest -run Planted                  each must be found
//	go test -tags plant ./internal/test/simtest -run Planted -plantseeds 20   how often, how soon
//
// A check that finds nothing proves little. So TestPlanted breaks the cluster on purpose and
// requires that the checks notice within a few seeds. The table in plant_test.go lists the
// bugs. Most are hooks in the product's code (package plant), which need the build tag. Others
// are in the engines, clocks and messages around it, and run without the tag too.
package simtest
