// Package timeline is the part of the replicated state machine that stores events. Each partition
// of a topic is a timeline: a sequence of events ordered by due time. Each consumer group has a
// cursor in the timeline, a window of out-of-order acks, a retry list and a dead-letter queue.
//
// The package is deterministic and keeps no state between calls. It reads and writes only through
// the storage interface that the caller provides. The caller also passes in the range clock, which
// is the range's replicated current time.
//
// # Where to start reading
//
// DESIGN.md has the terms and the invariants. Then follow one event through these files:
//
//  1. event.go defines it, and publish.go adds it to a timeline.
//  2. event_due.go finds it once it is due. Package dispatch delivers it.
//  3. ack.go applies a consumer's answer, and ack_cursor.go advances the group's cursor.
//  4. nack.go moves a failed event to the retry list or the dead-letter queue.
//  5. sweep.go and retention.go delete it.
//
// Files of one subject share a prefix. Each command enters through a function named Apply and the
// command, such as ApplyPublish. Transactions enter through Prepare and Ending. They all work in
// an Env (env.go), whose rules follow from the range's feature level (level_rules.go).
package timeline
