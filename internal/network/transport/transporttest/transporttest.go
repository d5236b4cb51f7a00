// Package transporttest has the conformance tests that each implementation of transport.Transport
// must pass.
//
// To add an implementation, write a Net for it, and call Run from a test of package transport.
//
// A carrier is a wire protocol of transport.Links, such as HTTP or gRPC. A new carrier needs no
// Net. Add it to TestCarriers in package transport, which calls RunCarrier. RunCarrier also tests
// the behaviour that only connections have, such as handshakes, restarts and corruption.
package transporttest

import (
	"bytes"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// Net is a network without faults. Messages wait in their queues until Flow is called for the first
// time.
type Net interface {
	// Start connects a node until the test ends. The node has one send queue per peer and message
	// class, and each queue holds at most Bound messages.
	Start(node base.NodeID, h transport.Handler) transport.Transport
	// Flow lets the queued messages be delivered, immediately or asynchronously.
	Flow()
}

// Bound is how many messages a queue of a Net holds.
const Bound = 3

const waitTimeout = time.Minute // only a failing test waits this long

// Run tests an implementation. open returns a new Net.
func Run(t *testing.T, open func(t *testing.T) Net) {
	for name, test := range map[string]func(t *testing.T, n Net){
		"Order":        testOrder,
		"Sizes":        testSizes,
		"InvalidSends": testInvalidSends,
		"Bounds":       testBounds,
		"Memory":       testMemory,
	} {
		t.Run(name, func(t *testing.T) {
			checkLeaks(t)
			test(t, open(t))
		})
	}
}

// inbox is a Handler that sends everything to a channel.
type inbox chan received

type received struct {
	from base.NodeID
	msg  wire.Message
}

// Receive implements transport.Handler.
func (in inbox) Receive(from base.NodeID, msgs []wire.Message) {
	for _, m := range msgs {
		in <- received{from, m}
	}
}

func await[T any](t testing.TB, c <-chan T) (v T) {
	t.Helper()
	select {
	case v = <-c:
	case <-time.After(waitTimeout):
		t.Fatal("timed out waiting for a value on the channel")
	}
	return v
}

func call(id uint64, body string) wire.Message {
	return wire.Message{Call: &wire.Call{ID: id, Method: wire.MethodPropose, Body: []byte(body)}}
}

// testOrder checks that the messages of one class arrive exactly once and in order. It also checks
// that no message of a Send arrives if that Send returned false.
func testOrder(t *testing.T, n Net) {
	in := make(inbox, 1<<16)
	a := n.Start(1, make(inbox))
	n.Start(2, in)
	const calls = 3000
	next := make(map[string]uint64) // by class
	check := func() {
		n.Flow()
		got := await(t, in)
		class := string(got.msg.Call.Body)
		if got.from != 1 || got.msg.Call.ID != next[class] {
			t.Fatalf("got call %d of class %s from node %d, want call %d from node 1",
				got.msg.Call.ID, class, got.from, next[class])
		}
		next[class]++
	}
	for i := uint64(0); i < calls; i += 2 {
		for class := transport.ClassReplication; class <= transport.ClassBulk; class++ {
			for !a.Send(2, class, call(i, class.String()), call(i+1, class.String())) {
				check() // the queue is full, so receive a message to make room
			}
		}
	}
	for next["replication"]+next["calls"]+next["bulk"] < 3*calls {
		check()
	}
}

// testSizes checks that a message just below the maximum size arrives, and that Send rejects a
// message above the maximum.
func testSizes(t *testing.T, n Net) {
	in := make(inbox, 10)
	a := n.Start(1, make(inbox))
	n.Start(2, in)
	body := make([]byte, transport.MaxMessage-1000)
	body[len(body)-1] = 7
	if a.Send(2, transport.ClassBulk, call(1, ""),
		wire.Message{Reply: &wire.Reply{Body: make([]byte, transport.MaxMessage)}}) {
		t.Fatal("a message above the limit was accepted")
	}
	if !a.Send(2, transport.ClassBulk, wire.Message{Reply: &wire.Reply{Body: body}}) {
		t.Fatal("the largest message was rejected")
	}
	n.Flow()
	if got := await(t, in); got.msg.Reply == nil || !bytes.Equal(got.msg.Reply.Body, body) {
		t.Fatal("the message arrived changed")
	}
}

func testInvalidSends(t *testing.T, n Net) {
	a := n.Start(1, make(inbox))
	if a.Send(1, transport.ClassCalls, call(1, "")) {
		t.Error("a node sent to itself")
	}
	if a.Send(2, transport.Classes, call(1, "")) {
		t.Error("a node sent in an unknown class")
	}
}

// testBounds checks the limits of the send queues. A full queue rejects all messages of a Send, and
// an empty queue accepts any number of messages. Each message class has its own queue.
func testBounds(t *testing.T, n Net) {
	in := make(inbox, 100)
	a := n.Start(1, make(inbox))
	n.Start(2, in)
	send := func(class transport.Class, want bool, ids ...uint64) {
		t.Helper()
		var msgs []wire.Message
		for _, id := range ids {
			msgs = append(msgs, call(id, ""))
		}
		if a.Send(2, class, msgs...) != want {
			t.Fatalf("Send returned %v for the calls %v", !want, ids)
		}
	}
	send(transport.ClassCalls, true, 0, 1)
	send(transport.ClassCalls, false, 100, 101)
	send(transport.ClassCalls, true, 2)
	send(transport.ClassCalls, false, 100)
	send(transport.ClassBulk, true, 10, 11, 12, 13, 14)
	send(transport.ClassBulk, false, 100)
	n.Flow()
	next := [2]uint64{0, 10}
	for range 3 + 5 {
		id := await(t, in).msg.Call.ID
		if k := id / 10; k > 1 || id != next[k] {
			t.Fatalf("got call %d; the next ones are %v", id, next)
		}
		next[id/10]++
	}
}

// testMemory checks that a receiver can modify a message without affecting the sender's copy.
func testMemory(t *testing.T, n Net) {
	in := make(inbox, 10)
	a := n.Start(1, make(inbox))
	n.Start(2, in)
	m := call(1, "body")
	a.Send(2, transport.ClassCalls, m)
	n.Flow()
	got := await(t, in)
	clear(got.msg.Call.Body)
	if string(m.Call.Body) != "body" {
		t.Error("both nodes share a message")
	}
}
