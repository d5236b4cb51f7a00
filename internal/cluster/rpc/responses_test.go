package rpc

import (
	"bytes"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// long is the body of an answer of two parts and a bit.
func long() []byte {
	b := make([]byte, 2*partSize+5)
	for i := range b {
		b[i] = byte(i / 1000)
	}
	return b
}

// partsOf are the messages that carry an answer to a call.
func partsOf(t *testing.T, id uint64, body []byte) []wire.Message {
	t.Helper()
	class, msgs := inParts(&wire.Reply{ID: id, Body: body})
	if class != transport.ClassBulk || len(msgs) != 3 {
		t.Fatalf("%d messages of class %v", len(msgs), class)
	}
	return msgs
}

func TestLargeResponseArrivesInParts(t *testing.T) {
	c := newCaller(clock.NewManual(1e12))
	var got []byte
	c.Call(2, wire.MethodRead, 2, nil, time.Second, func(body []byte, err error) {
		got, c.answers = body, append(c.answers, err)
	})
	msgs := partsOf(t, c.out.sent[0].ID, long())
	c.Receive(3, msgs) // of another node's call
	c.Receive(2, msgs[:2])
	if n := c.share.Used(); n != int64(len(long())) {
		t.Errorf("%d bytes are held for an answer of %d", n, len(long()))
	}
	c.clock.Advance(4 * time.Second) // the rest is on its way
	c.Expire()
	c.wants(t)
	c.Receive(2, msgs[2:])
	c.wants(t, 0)
	if !bytes.Equal(got, long()) {
		t.Errorf("%d bytes came of %d", len(got), len(long()))
	}
	if n := c.share.Used(); n != 0 {
		t.Errorf("%d bytes are held for an answer that was given", n)
	}
}

func TestIncompleteResponseFailsCall(t *testing.T) {
	for what, come := range map[string]func(c *caller, from base.NodeID, msgs []wire.Message){
		"a part is lost": func(c *caller, from base.NodeID, msgs []wire.Message) {
			c.Receive(from, msgs[:1])
			c.Receive(from, msgs[2:])
		},
		"its first part is lost": func(c *caller, from base.NodeID, msgs []wire.Message) { c.Receive(from, msgs[1:]) },
		"the rest does not come": func(c *caller, from base.NodeID, msgs []wire.Message) {
			c.Receive(from, msgs[:1])
			c.clock.Advance(partTimeout + time.Second)
			c.Expire()
		},
		"its node goes away": func(c *caller, from base.NodeID, msgs []wire.Message) {
			c.Receive(from, msgs[:1])
			c.Lost(from)
		},
		"there is no room for it": func(c *caller, from base.NodeID, msgs []wire.Message) {
			c.share.Take(7 << 20)
			c.Receive(from, msgs)
			c.share.Put(7 << 20)
		},
	} {
		c := newCaller(clock.NewManual(1e12))
		write := c.ask(2, wire.MethodPropose, time.Second)
		read := c.ask(3, wire.MethodRead, time.Second)
		come(c, 2, partsOf(t, write, long()))
		come(c, 3, partsOf(t, read, long()))
		if c.share.Used() != 0 {
			t.Errorf("%s: %d bytes are held for nothing", what, c.share.Used())
		}
		c.Receive(2, partsOf(t, write, long())) // late
		want := []fault.Kind{fault.UnknownOutcome, fault.Unavailable}
		if what == "there is no room for it" {
			want[1] = fault.Busy
		}
		t.Log(what, c.answers)
		c.wants(t, want...)
	}
}

// A response that the transport rejects is resent for as long as its caller waits.
func TestResponseIsResentWhenTransportIsFull(t *testing.T) {
	c := newCaller(clock.NewManual(1e12))
	c.out.refuse = true
	for id, body := range map[uint64][]byte{1: []byte("short"), 2: long()} {
		c.replier(2, &wire.Call{ID: id, TimeoutMS: 1000})(body, nil)
	}
	c.replier(2, &wire.Call{ID: 3, TimeoutMS: 100})(nil, nil)
	c.clock.Advance(time.Second)
	c.out.replies, c.out.refuse = nil, false
	c.Expire()
	came := make(map[uint64]int)
	for _, r := range c.out.replies {
		came[r.ID] += len(r.Body)
	}
	if len(came) != 2 || came[1] != len("short") || came[2] != len(long()) {
		t.Errorf("bytes of answers that came: %v", came)
	}
	c.out.replies = nil
	if c.Expire(); len(c.out.replies) != 0 || c.Peers.responses.bytes != 0 || len(c.Peers.responses.list) != 0 {
		t.Errorf("then came %d more; %d bytes wait", len(c.out.replies), c.Peers.responses.bytes)
	}
}

func TestResponseQueueIsBounded(t *testing.T) {
	c := newCaller(clock.NewManual(1e12))
	c.out.refuse = true
	body := make([]byte, maxQueuedResponseBytes/4-responseOverheadBytes)
	for id := range uint64(100) {
		c.replier(2, &wire.Call{ID: id, TimeoutMS: 1000})(body, nil)
	}
	if n := len(c.Peers.responses.list); n != 4 {
		t.Errorf("%d answers wait", n)
	}
	c.clock.Advance(time.Hour)
	c.Expire()
	for id := range uint64(2 * maxQueuedResponseBytes / responseOverheadBytes) {
		c.replier(2, &wire.Call{ID: id, TimeoutMS: 1000})(nil, nil)
	}
	if n := len(c.Peers.responses.list); n > maxQueuedResponseBytes/responseOverheadBytes {
		t.Errorf("%d answers without a body wait", n)
	}
}

// A command that does not fit into a message is rejected before it is appended, because it would
// never reach a follower.
func TestOversizedRequestIsRejectedImmediately(t *testing.T) {
	c := newCaller(clock.NewManual(1e12))
	c.Call(2, wire.MethodPropose, 2, make([]byte, transport.MaxMessage), time.Second, func(_ []byte, err error) {
		c.answers = append(c.answers, err)
	})
	c.wants(t, fault.TooLarge)
	if len(c.out.sent) != 0 {
		t.Error("it was sent")
	}
}
