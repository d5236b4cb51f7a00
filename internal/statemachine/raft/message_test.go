package raft

import (
	"bytes"
	"slices"
	"testing"

	pb "go.etcd.io/raft/v3/raftpb"
	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/property"
)

// voters places replicas, each on the node of its number and a hundred.
func voters(ids ...base.ReplicaID) []base.ReplicaDescriptor {
	var list []base.ReplicaDescriptor
	for _, id := range ids {
		list = append(list, base.ReplicaDescriptor{Node: base.NodeID(id) + 100, Replica: id, Role: base.RoleVoter})
	}
	return list
}

// message returns a message of a group in epoch 1.
func message(from, to base.ReplicaID, b body) replication.Message {
	return replication.Message{
		Range: testRange, From: from, To: to, Protocol: base.ProtocolRaft, Epoch: 1, Body: b.append(nil),
	}
}

// appends returns a leader's message with entries that follow prev.
func appends(
	from, to base.ReplicaID, term, commit uint64, prev base.LogMark, entries ...base.Entry,
) replication.Message {
	m := message(from, to, body{kind: pb.MsgApp, term: term, commit: commit})
	m.Prev, m.Entries = prev, entries
	return m
}

func bodyOf(m replication.Message) (b body) {
	if !b.decode(m.Body) {
		panic("the body does not parse")
	}
	return b
}

// alter changes the body of a message.
func alter(m *replication.Message, change func(*body)) {
	b := bodyOf(*m)
	change(&b)
	m.Body = b.append(nil)
}

func TestBody(t *testing.T) {
	var e replication.Bodies
	property.Check(t, func(t *rapid.T) {
		b := body{
			kind: pb.MessageType(rapid.Uint8().Draw(t, "kind")), term: rapid.Uint64().Draw(t, "term"),
			commit: rapid.Uint64().Draw(t, "commit"), hint: rapid.Uint64().Draw(t, "hint"),
			round: rapid.Make[body]().Draw(t, "round").round, reject: rapid.Bool().Draw(t, "reject"),
			transfer: rapid.Bool().Draw(t, "transfer"), declines: rapid.Bool().Draw(t, "declines"),
		}
		enc := e.Keep(b.append(e.Room(maxBody)))
		var got body
		if len(enc) > maxBody || !got.decode(enc) || got != b {
			t.Fatalf("%+v became %+v in %d bytes", b, got, len(enc))
		}
		if got.decode(enc[:len(enc)-1]) || got.decode(append(enc, 0)) {
			t.Fatal("a body that is cut short, or goes on, was taken")
		}
	})
}

// Bodies come from other nodes and votes from disk, so no input may cause a panic, and every input
// that parses must round-trip.
func FuzzDecode(f *testing.F) {
	f.Add((&body{kind: pb.MsgApp, term: 7, commit: 1 << 20, round: 1 << 50, declines: true}).append(nil))
	f.Add([]byte(encodeVote(300)))
	f.Add(wrapChange([]byte("any")))
	f.Fuzz(func(t *testing.T, enc []byte) {
		var b, again body
		if b.decode(enc) && (!again.decode(b.append(nil)) || again != b) {
			t.Errorf("%x is %+v, then %+v", enc, b, again)
		}
		if vote, ok := decodeVote(string(enc), 7); ok {
			if got, ok := decodeVote(encodeVote(vote), 7); !ok || got != vote {
				t.Errorf("%x is a vote for %d, then for %d", enc, vote, got)
			}
		}
		if change := decodeWrapped(enc); change != nil && !bytes.Equal(wrapChange(change), enc) {
			t.Errorf("%x carries the change %x, which is carried otherwise", enc, change)
		}
	})
}

// Bodies encoded in one worker iteration must not overwrite each other, because the messages are
// sent later.
func TestMessageBodiesAreNotOverwritten(t *testing.T) {
	var e replication.Bodies
	var all [][]byte
	for i := range uint64(200) {
		b := body{kind: pb.MsgHeartbeat, term: i * i * i}
		all = append(all, e.Keep(b.append(e.Room(maxBody))))
	}
	for i, enc := range all {
		if b := bodyOf(replication.Message{Body: enc}); b.term != uint64(i*i*i) {
			t.Fatalf("body %d is %+v", i, b)
		}
	}
}

func TestVote(t *testing.T) {
	for _, vote := range []uint64{0, 1, 300} {
		if got, ok := decodeVote(encodeVote(vote), 7); !ok || got != vote {
			t.Errorf("%d became %d, %v", vote, got, ok)
		}
	}
	if got, ok := decodeVote("", 7); !ok || got != 7 {
		t.Errorf("without a body the vote is %d, %v", got, ok)
	}
	if _, ok := decodeVote("\x01\x01", 7); ok {
		t.Error("a body that goes on was taken")
	}
}

// A replica accepts messages from members in an older or newer epoch, and from members that it does
// not know yet. It rejects those of removed members.
func TestMessagesOfAnotherEpoch(t *testing.T) {
	c := quiet(t, 3)
	p, m := c.peer(2), c.peer(2).machine
	hears := func(from base.ReplicaID, term, epoch uint64) bool {
		t.Helper()
		beat := message(from, 2, body{kind: pb.MsgHeartbeat, term: term})
		beat.Epoch, beat.Node = epoch, voters(from)[0].Node
		err := m.Step(c.clock(p), beat)
		if heard := m.Status().Term == term; heard != (err == nil) {
			t.Fatalf("epoch %d: %v, %+v", epoch, err, m.Status())
		}
		return err == nil
	}
	if !hears(3, 6, 2) || !hears(4, 7, 2) {
		t.Error("it does not hear members of a later epoch")
	}
	rd, _ := m.Ready(c.clock(p))
	if i := slices.IndexFunc(rd.Early, func(o replication.Outgoing) bool { return o.Message.To == 4 }); i < 0 ||
		rd.Early[i].Node != voters(4)[0].Node {
		t.Errorf("a new member gets no answer: %+v", rd.Early)
	}
	done(m, c.clock(p), rd)
	snap := message(4, 2, body{kind: pb.MsgSnap, term: 8})
	snap.Snapshot = &replication.SnapshotMeta{
		Mark: base.LogMark{Index: 40, Term: 7}, Config: replication.Configuration{Epoch: 2, Members: voters(1, 2, 4)},
	}
	snap.Epoch = 2
	if err := m.Step(c.clock(p), snap); err != nil {
		t.Fatal(err)
	}
	if obey(c, p); m.Status().Commit != 40 || m.Status().Epoch != 2 {
		t.Fatalf("the snapshot was not taken: %+v", m.Status())
	}
	if !hears(1, 9, 1) {
		t.Error("it does not hear a member that is late")
	}
	if hears(3, 10, 1) {
		t.Error("it hears a former member")
	}
}
