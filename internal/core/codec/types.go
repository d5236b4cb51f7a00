package codec

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// AppendSpans appends a list of spans.
func AppendSpans(b []byte, list []base.Span) []byte {
	return AppendList(b, list, func(b []byte, s *base.Span) []byte { return AppendSpan(b, *s) })
}

// Spans reads a list of spans. It returns nil for an empty list.
func (r *Reader) Spans() []base.Span {
	return List(r, 2, func(r *Reader, s *base.Span) { *s = r.Span() })
}

// AppendSpan appends a span in one of two forms. In both, n is the length of the start key.
//   - For a single key: the varint 2n+1, the key, and a zero byte. The key plus the zero byte is
//     the span's end, so a Reader can return Start and End without copying.
//   - For any other span: the varint 2n, the start key, and the length-prefixed end key.
func AppendSpan(b []byte, s base.Span) []byte {
	n := uint64(len(s.Start)) << 1
	if s.IsPoint() {
		return append(binary.AppendUvarint(b, n|1), s.End...)
	}
	return AppendBytes(append(binary.AppendUvarint(b, n), s.Start...), s.End)
}

// Span reads a span.
func (r *Reader) Span() base.Span {
	n := r.Uvarint()
	if n&1 == 0 {
		var s base.Span
		if n > 0 {
			s.Start = r.Take(n >> 1)
		}
		if s.End = r.Bytes(); s.IsPoint() {
			r.Fail("a span covers a single key but does not use the single-key encoding")
		}
		return s
	}
	end := r.Take(n>>1 + 1)
	if r.err != nil {
		return base.Span{}
	}
	l := len(end) - 1
	if end[l] != 0 {
		r.Fail("a span in the single-key encoding must end with a zero byte")
		return base.Span{}
	}
	if l == 0 {
		return base.Span{End: end}
	}
	return base.Span{Start: end[:l:l], End: end}
}

// AppendPosition appends an event's position: its due time and sequence number.
func AppendPosition(b []byte, p base.Position) []byte {
	return binary.AppendUvarint(binary.AppendVarint(b, p.DueMS), p.Seq)
}

// Position reads an event's position.
func (r *Reader) Position() base.Position { return base.Position{DueMS: r.Varint(), Seq: r.Uvarint()} }

// AppendRequest appends a request ID as 16 bytes. Encoded IDs sort by client, and then by request
// number.
func AppendRequest(b []byte, id base.RequestID) []byte {
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(b, id.Client), id.Number)
}

// Request reads a request ID.
func (r *Reader) Request() (id base.RequestID) {
	if b := r.Take(16); b != nil {
		id = base.RequestID{Client: binary.BigEndian.Uint64(b), Number: binary.BigEndian.Uint64(b[8:])}
	}
	return id
}

// AppendMark appends the index and term of a log entry.
func AppendMark(b []byte, m base.LogMark) []byte {
	return AppendNumbers(b, m.Index, m.Term)
}

// Mark reads the index and term of a log entry.
func (r *Reader) Mark() base.LogMark { return base.LogMark{Index: r.Uvarint(), Term: r.Uvarint()} }

// AppendRange appends a range descriptor. It encodes the fields Term and Target only if the range
// uses chain replication.
func AppendRange(b []byte, d *base.RangeDescriptor) []byte {
	b = AppendSpan(binary.AppendUvarint(b, uint64(d.Range)), d.Span)
	b = AppendNumbers(b, d.SpanEpoch, d.ConfigEpoch)
	b = append(b, byte(d.Protocol))
	b = AppendNumbers(b, uint64(d.Keyspace), uint64(d.Topic))
	b = binary.AppendUvarint(AppendList(b, d.Replicas, AppendReplica), uint64(d.NextReplica))
	if d.Protocol == base.ProtocolChain {
		b = append(binary.AppendUvarint(b, d.Term), d.Target)
	}
	return b
}

// Range decodes a range descriptor, whose encoding is at least MinRange bytes long. It fails if a
// replica has a role that the range's replication protocol does not allow.
func (r *Reader) Range(d *base.RangeDescriptor) {
	d.Range = base.RangeID(r.Uvarint())
	d.Span = r.Span()
	d.SpanEpoch, d.ConfigEpoch = r.Uvarint(), r.Uvarint()
	d.Protocol = base.Protocol(r.Byte())
	d.Keyspace, d.Topic = base.KeyspaceID(r.Uvarint()), base.TopicID(r.Uvarint())
	d.Replicas, d.NextReplica = List(r, MinReplica, (*Reader).Replica), base.ReplicaID(r.Uvarint())
	if d.Protocol == base.ProtocolChain {
		d.Term, d.Target = r.Uvarint(), r.Byte()
	}
	for _, m := range d.Replicas {
		if !d.Protocol.Has(m.Role) {
			r.Fail("replica %d has role %d, which is not valid under protocol %s", m.Replica, m.Role, d.Protocol)
		}
	}
}

// AppendReplica appends a replica descriptor.
func AppendReplica(b []byte, d *base.ReplicaDescriptor) []byte {
	b = binary.BigEndian.AppendUint64(binary.AppendUvarint(b, uint64(d.Node)), uint64(d.Instance))
	return append(binary.AppendUvarint(b, uint64(d.Replica)), byte(d.Role))
}

// Replica decodes a replica descriptor, whose encoding is at least MinReplica bytes long.
func (r *Reader) Replica(d *base.ReplicaDescriptor) {
	d.Node, d.Instance = base.NodeID(r.Uvarint()), r.Instance()
	d.Replica, d.Role = base.ReplicaID(r.Uvarint()), base.Role(r.Byte())
}

// These are the minimum encoded sizes of descriptors, in bytes. Pass them to List when decoding a
// list of descriptors.
const (
	MinRange   = 10
	MinReplica = 11
	MinNode    = 16
)

// Instance reads an instance ID, which takes 8 bytes.
func (r *Reader) Instance() (id base.InstanceID) {
	if b := r.Take(8); b != nil {
		id = base.InstanceID(binary.BigEndian.Uint64(b))
	}
	return id
}

// AppendNode appends a node descriptor.
func AppendNode(b []byte, n *base.NodeDescriptor) []byte {
	b = binary.AppendUvarint(b, uint64(n.Node))
	for _, s := range [...]string{n.Address, n.Peer, n.HTTP, n.Version} {
		b = AppendBytes(b, s)
	}
	b = binary.BigEndian.AppendUint64(b, uint64(n.Instance))
	return AppendNumbers(b, n.Incarnation.Directory, n.Incarnation.Starts, n.Incarnation.Process)
}

// Node decodes a node descriptor, whose encoding is at least MinNode bytes long.
func (r *Reader) Node(n *base.NodeDescriptor) {
	n.Node = base.NodeID(r.Uvarint())
	n.Address, n.Peer, n.HTTP, n.Version = r.Text(), r.Text(), r.Text(), r.Text()
	n.Instance = r.Instance()
	n.Incarnation = base.Incarnation{Directory: r.Uvarint(), Starts: r.Uvarint(), Process: r.Uvarint()}
}

// AppendFault appends an error, omitting its Cause. f may be nil.
func AppendFault(b []byte, f *fault.Error) []byte {
	if f == nil {
		return append(b, 0)
	}
	form := byte(1)
	switch {
	case f.Holder != nil:
		form = 2
	case f.Item != nil:
		form = 3
	}
	b = AppendBytes(append(b, form, byte(f.Kind)), f.Text)
	b = AppendBytes(b, f.Remedy)
	b = AppendNumbers(b, uint64(f.Leader), uint64(f.Range))
	b = binary.AppendVarint(AppendList(b, f.Routes, AppendRange), f.RetryAfterMS)
	switch form {
	case 2:
		b = AppendHolder(b, f.Holder)
	case 3:
		b = append(binary.AppendUvarint(b, uint64(f.Item.Index)), f.Item.Result, byte(f.Item.Reason))
		b = binary.AppendVarint(b, f.Item.LastSeq)
	}
	return b
}

// Fault decodes an error that AppendFault encoded. The result is nil if the original error was nil.
func (r *Reader) Fault() *fault.Error {
	form := r.Byte() // 0: no error, 1: plain error, 2: with a Holder, 3: with an Item
	switch {
	case form == 0:
		return nil
	case form > 3:
		r.Fail("an encoded error has the unknown variant %d", form)
		return nil
	}
	f := &fault.Error{
		Kind: fault.Kind(r.Byte()), Text: r.Text(), Remedy: r.Text(),
		Leader: base.NodeID(r.Uvarint()), Range: base.RangeID(r.Uvarint()),
		Routes: List(r, MinRange, (*Reader).Range), RetryAfterMS: r.Varint(),
	}
	switch form {
	case 2:
		f.Holder = new(base.Holder)
		r.Holder(f.Holder)
	case 3:
		f.Item = &fault.Item{Index: r.Uint32(), Result: r.Byte(), Reason: fault.Kind(r.Byte()), LastSeq: r.Varint()}
	}
	return f
}

// AppendAttempt appends the ID of a transaction attempt.
func AppendAttempt(b []byte, a base.Attempt) []byte {
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(b, uint64(a.Expires)), a.Random)
}

// Attempt reads the ID of a transaction attempt.
func (r *Reader) Attempt() (a base.Attempt) {
	if b := r.Take(16); b != nil {
		a = base.Attempt{Expires: base.Timestamp(binary.BigEndian.Uint64(b)), Random: binary.BigEndian.Uint64(b[8:])}
	}
	return a
}

// AppendHolder appends the description of the transaction that holds a lock.
func AppendHolder(b []byte, h *base.Holder) []byte {
	b = AppendRequest(AppendBytes(AppendAttempt(b, h.Attempt), h.Primary), h.Request)
	b = AppendBytes(binary.AppendUvarint(b, uint64(h.At)), h.First)
	return AppendBytes(AppendBytes(b, h.Last), h.Key)
}

// Holder reads the description of the transaction that holds a lock.
func (r *Reader) Holder(h *base.Holder) {
	h.Attempt, h.Primary, h.Request = r.Attempt(), r.Bytes(), r.Request()
	h.At, h.First, h.Last, h.Key = base.Timestamp(r.Uvarint()), r.Bytes(), r.Bytes(), r.Bytes()
}

// AppendTopicPolicy encodes a topic's policy and appends it to b.
func AppendTopicPolicy(b []byte, p *base.TopicPolicy) []byte {
	b = binary.AppendVarint(AppendNumbers(b, p.Version, p.MaxEventBytes), p.MaxHorizonMS)
	b = AppendBool(binary.AppendVarint(b, p.DedupWindowMS), p.KeyIndex)
	b = AppendBool(AppendNumbers(binary.AppendVarint(b, p.RetentionMS), p.RetentionBytes), p.RetentionHard)
	return AppendNumbers(b, p.QuotaBytes, p.RateEvents, p.RateBytes, uint64(p.Partitions))
}

// TopicPolicy decodes a topic's policy, which AppendTopicPolicy encoded.
func (r *Reader) TopicPolicy(p *base.TopicPolicy) {
	p.Version, p.MaxEventBytes, p.MaxHorizonMS = r.Uvarint(), r.Uvarint(), r.Varint()
	p.DedupWindowMS, p.KeyIndex = r.Varint(), r.Bool()
	p.RetentionMS, p.RetentionBytes, p.RetentionHard = r.Varint(), r.Uvarint(), r.Bool()
	p.QuotaBytes, p.RateEvents, p.RateBytes, p.Partitions = r.Uvarint(), r.Uvarint(), r.Uvarint(), r.Uint32()
}
