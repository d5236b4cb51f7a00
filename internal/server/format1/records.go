package format1

import (
	"encoding/binary"
	"encoding/json"
	"hash/crc32"
	"slices"
	"strings"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/server/bootstrap"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// These constants define the key layout of a format 1 log store. The node record is stored under
// keyNode. Every other key consists of keyRange, a range ID and a record kind. Each value starts
// with a checksum, which is computed over the key and the rest of the value.
const (
	keyNode  = 0x01
	keyRange = 0x03

	recordHard    = 0x01
	recordInitial = 0x03
	recordEntry   = 0x10

	checksumSize = 4
)

var nodeKey = []byte{keyNode}

func initialKey(r base.RangeID) []byte {
	return append(binary.BigEndian.AppendUint64([]byte{keyRange}, uint64(r)), recordInitial)
}

// verifyChecksum verifies the checksum at the start of a log store value, and returns the rest of
// the value.
func verifyChecksum(key, value []byte) ([]byte, error) {
	castagnoli := crc32.MakeTable(crc32.Castagnoli)
	if len(value) < checksumSize || binary.BigEndian.Uint32(value) != crc32.Update(crc32.Checksum(key, castagnoli),
		castagnoli, value[checksumSize:]) {
		return nil, fault.New(fault.Corrupt, "checksum mismatch in the log store record at key %x", key)
	}
	return value[checksumSize:], nil
}

// logRecord is a decoded record from the old log store. It has only the fields that the conversion
// needs.
type logRecord struct {
	rangeID base.RangeID
	kind    byte
	term    uint64 // set for a hard state record

	index  uint64 // set for a log entry
	writes bool   // the entry may be a client's write
}

// internalKinds lists the kinds of commands that the conversion can discard without affecting
// clients. These commands do the following, in the order listed:
//   - Nothing (a no-op).
//   - Advance the range's replicated clock.
//   - Set the timestamp oracle's upper bound.
//   - Set the feature level.
var internalKinds = []byte{1, 4, 8, 9}

const entryCommand = 1

func decodeLogRecord(key, value []byte) (rec logRecord, err error) {
	if value, err = verifyChecksum(key, value); err != nil {
		return rec, err
	}
	k := codec.NewReader(key)
	k.Byte()
	if id := k.Take(8); id != nil {
		rec.rangeID = base.RangeID(binary.BigEndian.Uint64(id))
	}
	rec.kind = k.Byte()
	v := codec.NewReader(value)
	switch rec.kind {
	case recordHard:
		rec.term = v.Uvarint()
	case recordEntry:
		if index := k.Take(8); index != nil {
			rec.index = binary.BigEndian.Uint64(index)
		}
		isCommand := v.Byte() == entryCommand
		v.Uvarint() // skip the entry's term
		if isCommand {
			v.Byte() // skip the command's format version
			rec.writes = !slices.Contains(internalKinds, v.Byte())
		}
	}
	if k.Failed() || v.Failed() {
		return rec, fault.New(fault.Corrupt, "cannot parse the log store record at key %x", key)
	}
	return rec, nil
}

// instanceOf returns the instance ID that node n gets during the format conversion. An instance ID
// identifies one incarnation of a node's stored data. The result is deterministic, because every
// node must compute the same ID for n.
func instanceOf(cluster base.ClusterID, n base.NodeID) base.InstanceID {
	return max(1, base.InstanceID(binary.BigEndian.Uint64(cluster[:])+uint64(n)))
}

func completeNode(cluster base.ClusterID, n *base.NodeDescriptor) {
	n.Instance = instanceOf(cluster, n.Node)
	n.Incarnation = base.Incarnation{Directory: 1, Starts: 1}
}

// completeRange fills in the range descriptor fields that format 1 lacks. It can derive them from
// the replica list, because a range's replicas never changed in the release that wrote format 1.
func completeRange(cluster base.ClusterID, d *base.RangeDescriptor) {
	d.NextReplica = 1
	for i := range d.Replicas {
		r := &d.Replicas[i]
		r.Instance = instanceOf(cluster, r.Node)
		d.NextReplica = max(d.NextReplica, r.Replica+1)
	}
}

// decodeIdentity decodes the node record from its value in the old log store.
func decodeIdentity(value []byte) (*bootstrap.Identity, error) {
	value, err := verifyChecksum(nodeKey, value)
	if err != nil {
		return nil, err
	}
	var old struct {
		Node      base.NodeID
		Bootstrap catalogue.Bootstrap
		Founded   bool
		Known     []base.NodeDescriptor
	}
	if err := json.Unmarshal(value, &old); err != nil {
		return nil, fault.Wrap(fault.Corrupt, err, "cannot parse the node record")
	}
	if err := old.Bootstrap.Check(); err != nil {
		return nil, fault.Wrap(fault.Corrupt, err, "the node record is inconsistent")
	}
	cluster := old.Bootstrap.Cluster
	for _, list := range [][]base.NodeDescriptor{old.Bootstrap.Nodes, old.Known} {
		for i := range list {
			completeNode(cluster, &list[i])
		}
	}
	return &bootstrap.Identity{
		Node: old.Node, Instance: instanceOf(cluster, old.Node), Directory: 1, Starts: 1,
		Bootstrap: old.Bootstrap, Founded: old.Founded, Known: old.Known, System: old.Bootstrap.System(),
	}, nil
}

// decodeState decodes a range's state record from format 1. That format differs from the current
// one only in the encoding of the range descriptor.
func decodeState(value []byte, cluster base.ClusterID) (*command.State, error) {
	const format, tagDescriptor = 1, 1
	r := codec.NewReader(value)
	r.Format(format, "a state record")
	b := []byte{format}
	for r.Len() > 0 {
		tag, field := r.Uvarint(), r.Bytes()
		if tag == tagDescriptor {
			d, err := decodeDescriptor(field)
			if err != nil {
				return nil, err
			}
			completeRange(cluster, d)
			field = codec.AppendRange(nil, d)
		}
		b = codec.AppendBytes(binary.AppendUvarint(b, tag), field)
	}
	if err := r.End("a state record"); err != nil {
		return nil, err
	}
	return command.DecodeState(b)
}

func decodeDescriptor(value []byte) (*base.RangeDescriptor, error) {
	r := codec.NewReader(value)
	r.Format(1, "a range descriptor")
	d := &base.RangeDescriptor{
		Range:       base.RangeID(r.Uvarint()),
		Span:        base.Span{Start: r.Bytes(), End: r.Bytes()},
		SpanEpoch:   r.Uvarint(),
		ConfigEpoch: r.Uvarint(),
		Protocol:    base.Protocol(r.Byte()),
		Keyspace:    base.KeyspaceID(r.Uvarint()),
		Topic:       base.TopicID(r.Uvarint()),
	}
	d.Replicas = codec.Make[base.ReplicaDescriptor](&r, 3)
	for i := range d.Replicas {
		d.Replicas[i] = base.ReplicaDescriptor{
			Node: base.NodeID(r.Uvarint()), Replica: base.ReplicaID(r.Uvarint()), Role: base.Role(r.Byte()),
		}
	}
	return d, r.End("a range descriptor")
}

// decodeRecord converts one MVCC version of a key in the system keyspace. It keeps the version
// header and re-encodes the catalogue record in the current format.
func decodeRecord(key, version []byte, cluster base.ClusterID) ([]byte, error) {
	const tombstone = 1
	r := codec.NewReader(version)
	if r.Byte() == tombstone {
		return version, nil
	}
	r.Uvarint() // skip the key's age
	r.Uvarint() // skip the version count
	if r.Failed() {
		return nil, fault.New(fault.Corrupt, "cannot parse a version of key %q", key)
	}
	head, value := version[:len(version)-r.Len()], version[len(version)-r.Len():]
	table, _, _ := strings.Cut(string(key), "/")
	var record []byte
	var err error
	switch table {
	case "cluster":
		record = catalogue.ClusterTable.Encode(&catalogue.Cluster{ID: cluster})
	case "counters":
		record, err = recode(value, &catalogue.CounterTable, func(*catalogue.Counters) {})
	case "node":
		record, err = recode(value, &catalogue.NodeTable, func(n *catalogue.Node) {
			completeNode(cluster, &n.NodeDescriptor)
		})
	case "range", "dropped":
		record, err = recode(value, &catalogue.RangeTable, func(d *base.RangeDescriptor) { completeRange(cluster, d) })
	case "keyspace", "topic", "group":
		record, err = decodePolicy(table, value)
	default:
		err = fault.New(fault.Corrupt, "the catalogue has an unexpected record at key %q", key)
	}
	return slices.Concat(head, record), err
}

// recode converts a catalogue record from format 1, which used JSON, to the current encoding. The
// callback `complete` fills in the fields that format 1 lacks.
func recode[T any](value []byte, table *catalogue.Table[T], complete func(*T)) ([]byte, error) {
	record, err := decodeJSON[T](value)
	complete(&record)
	return table.Encode(&record), err
}

func decodeJSON[T any](value []byte) (record T, err error) {
	if err := json.Unmarshal(value, &record); err != nil {
		return record, fault.Wrap(fault.Corrupt, err, "cannot parse a catalogue record")
	}
	return record, nil
}

// decodePolicy converts the record of a keyspace, topic or consumer group to the current encoding.
func decodePolicy(table string, value []byte) ([]byte, error) {
	old, err := decodeJSON[struct {
		ID         uint64
		Name       string
		Replicas   int
		Partitions uint32
		Retention  int64 `json:"retention_ms"`
		Topic      base.TopicID
		Start      timeline.StartRule
		Ready      bool
	}](value)
	switch table {
	case "keyspace":
		return catalogue.KeyspaceTable.Encode(&catalogue.Keyspace{
			ID: base.KeyspaceID(old.ID), Name: old.Name, Protocol: base.ProtocolRaft, Replicas: old.Replicas,
		}), err
	case "topic":
		t := catalogue.Topic{
			ID:         base.TopicID(old.ID),
			Name:       old.Name,
			Partitions: old.Partitions,
			Replicas:   old.Replicas,
			Protocol:   base.ProtocolRaft,
		}
		t.Limit(base.TopicPolicy{DedupWindowMS: base.WhilePending, RetentionMS: old.Retention})
		t.Known = catalogue.LimitsUnknown // makes the next publish send the topic's limits to its ranges
		return catalogue.TopicTable.Encode(&t), err
	}
	return catalogue.GroupTable.Encode(&catalogue.Group{
		ID:     base.GroupID(old.ID),
		Topic:  old.Topic,
		Name:   old.Name,
		Start:  timeline.Start{Rule: old.Start},
		Policy: timeline.Policy{}.WithDefaults(),
		Ready:  old.Ready,
	}), err
}

// decodeNextSequence returns the next sequence number from a partition's record. The record's other
// fields are counts, which the conversion recomputes.
func decodeNextSequence(value []byte) (uint64, error) {
	r := codec.NewReader(value)
	r.Format(1, "a partition's record")
	next := r.Uvarint()
	r.Uvarint() // skip the event count
	r.Uvarint() // skip the total event size
	return next, r.End("a partition's record")
}

func decodeEvent(suffix, value []byte) (timeline.Event, error) {
	at, _, err := keys.DecodePosition(suffix)
	if err != nil {
		return timeline.Event{}, fault.Wrap(fault.Corrupt, err, "cannot decode the position of an event")
	}
	r := codec.NewReader(value)
	r.Format(1, "an event")
	r.Take(2) // skip the flags and the move count, which format 1 did not use
	e := timeline.Event{Position: at, Handle: at}
	if revision := r.Take(8); revision != nil {
		e.Revision = base.Timestamp(binary.BigEndian.Uint64(revision))
	}
	e.MessageID, e.OrderingKey = r.Text(), r.Bytes()
	e.Headers, e.Payload = timeline.ReadHeaders(&r), r.Bytes()
	return e, r.End("an event")
}

func decodeGroup(suffix, value []byte) (timeline.Group, error) {
	id, _, err := keys.DecodeOrdered(suffix)
	if err != nil {
		return timeline.Group{}, fault.Wrap(fault.Corrupt, err, "cannot decode the ID of a consumer group")
	}
	r := codec.NewReader(value)
	r.Format(1, "a group's record")
	g := timeline.Group{
		Group:      base.GroupID(id),
		Start:      timeline.StartRule(r.Byte()),
		Generation: r.Uvarint(),
		Policy:     timeline.Policy{}.WithDefaults(),
	}
	if cursor := r.Take(16); cursor != nil {
		g.Cursor, _, err = keys.DecodePosition(cursor)
	}
	g.Acked = r.Uint32()
	r.Bytes() // skip the policy, which format 1 did not use
	if err != nil {
		return g, fault.Wrap(fault.Corrupt, err, "cannot parse the record of a consumer group")
	}
	return g, r.End("a group's record")
}
