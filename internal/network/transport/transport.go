// Package transport sends messages between nodes. It has two implementations: connections, which
// carry the same frames over TCP, gRPC or HTTP, and a network in memory that can fail, for the
// simulator. It does not know what the messages mean. Package transporttest has the tests that
// every implementation must pass.
package transport

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// Class separates urgent messages from large ones. For each peer, every class has its own queue
// and connection, and keeps its messages in order.
type Class uint8

// These are the classes.
const (
	ClassReplication Class = iota // replication messages
	ClassCalls                    // calls, their replies, and hand-out sessions
	ClassBulk                     // snapshot files and long answers
	classes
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
	}
	return "unknown"
}

// Transport sends messages to other nodes.
type Transport interface {
	// Send queues messages for a node, in order, and returns at once. It returns false if it
	// dropped all of them, because the node is unknown, unreachable or this one, a message is
	// larger than MaxMessage, or the queue is full. If it returns true, messages may still get
	// lost, but over connections none arrives twice. The messages and everything that they refer to
	// must not change afterwards.
	Send(to base.NodeID, class Class, msgs ...wire.Message) bool
}

// Handler receives messages. It must not block. Messages of one peer and class arrive in the
// order in which they were sent.
type Handler interface {
	Receive(from base.NodeID, msgs []wire.Message)
}
