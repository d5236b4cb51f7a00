// Package transport sends messages between nodes, without interpreting them. The type Links is the
// real implementation, and can use TCP, gRPC or HTTP. Package simnet has an in-memory
// implementation with fault injection, for the simulator. Package transporttest has the conformance
// tests that every implementation must pass.
package transport

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// Class separates urgent messages from large ones, to avoid head-of-line blocking. For each peer,
// every class has its own queue and connection, and keeps its messages in order.
type Class uint8

// These are the message classes.
const (
	ClassReplication Class = iota // replication messages
	ClassCalls                    // calls, their replies, and event delivery sessions
	ClassBulk                     // snapshot files and long replies
	ClassControl                  // signs of life, which must not wait behind data
	ClassWrites                   // clients' writes on their way to a leader, which pile up under overload
	Classes                       // the number of classes
)

// String returns the class's name, for logs and metrics.
func (c Class) String() string {
	switch c {
	case ClassReplication:
		return "replication"
	case ClassCalls:
		return "calls"
	case ClassBulk:
		return "bulk"
	case ClassControl:
		return "control"
	case ClassWrites:
		return "writes"
	}
	return "unknown"
}

// Transport sends messages to other nodes.
type Transport interface {
	// Send queues messages for a node, in order, and returns immediately. It drops all the messages
	// and returns false in these cases:
	//   - The node is unknown, is unreachable, or is the sender itself.
	//   - A message is larger than MaxMessage.
	//   - The queue is full.
	//
	// If Send returns true, messages may still be lost, but Links never delivers a message twice.
	// After the call, the caller must not modify the messages or any data that they refer to.
	Send(to base.NodeID, class Class, msgs ...wire.Message) bool
}

// Handler receives messages. It must not block. Messages arrive in the order in which they were
// sent, as long as they have the same sender and the same Class.
type Handler interface {
	Receive(from base.NodeID, msgs []wire.Message)
}
