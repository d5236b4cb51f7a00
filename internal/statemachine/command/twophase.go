package command

import (
	"bytes"
	"encoding/binary"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// Flags of a prewrite. They are stored on disk and must never be renumbered.
const (
	prewriteItems   = 1 << iota
	prewriteReports // requires feature level 5
)

func encodePrewrite(w *twophase.Prewrite) (p parts) {
	if len(w.Writes)+len(w.Items) == 0 {
		p.err = fault.New(fault.Invalid, "a prewrite must write at least one key or event")
		return p
	}
	p.reads = w.Reads
	p.body = make([]byte, 0, 64+len(w.Primary)+w.Size())
	p.body = codec.AppendBytes(codec.AppendAttempt(p.body, w.Attempt), w.Primary)
	p.body = codec.AppendNumbers(p.body, uint64(w.Snapshot), uint64(len(w.Reads)))
	p.body = twophase.AppendParts(codec.AppendBool(p.body, w.Implicit), w.Parts)
	p.body = append(p.body, codec.Flag(prewriteItems, len(w.Items) > 0)|codec.Flag(prewriteReports, w.ReportOutcomes))
	if len(w.Items) > 0 {
		p.items(w.Items)
	} else {
		p.keyWrites(w.Writes)
	}
	return p
}

// items encodes event operations. It appends one length-prefixed list of operations for each
// partition.
func (p *parts) items(items []timeline.Item) {
	for from := 0; from < len(items); {
		to, id := from, items[from].Partition
		for to < len(items) && items[to].Partition == id {
			to++
		}
		p.partition(id)
		p.body = codec.AppendList(p.body, items[from:to], timeline.AppendItem)
		from = to
	}
}

// items decodes and returns the command's event operations. It consumes the remaining spans of the
// command's write list. Each of those spans identifies a partition.
func (d *bodyDecoder) items() (items []timeline.Item) {
	for len(d.writes) > 0 && !d.Failed() {
		id := d.partition()
		list := codec.List(&d.Reader, 5, func(r *codec.Reader, it *timeline.Item) { timeline.ReadItem(r, id, it) })
		if n := len(items); len(list) == 0 || n > 0 && items[n-1].Partition == id {
			d.Fail("partition %v has an empty list of event operations, or is listed twice", id)
		}
		items = append(items, list...)
	}
	return items
}

func decodePrewrite(d bodyDecoder) (*twophase.Prewrite, error) {
	w := &twophase.Prewrite{Attempt: d.Attempt(), Primary: d.Bytes(), Snapshot: base.Timestamp(d.Uvarint())}
	if reads := d.Uvarint(); !d.Failed() && reads != uint64(len(d.reads)) {
		d.Fail("the body declares %d reads, but the envelope lists %d", reads, len(d.reads))
	}
	w.Implicit, w.Parts = d.Bool(), twophase.ReadParts(&d.Reader)
	flags := d.Byte()
	if flags >= prewriteReports<<1 {
		d.Fail("a prewrite has unknown flags %#x", flags)
	}
	w.ReportOutcomes = flags&prewriteReports != 0
	if d.Failed() {
		return nil, d.finish()
	}
	w.Reads, d.reads = slices.Clip(d.reads), nil
	if flags&prewriteItems == 0 {
		w.Writes = d.keyWrites()
	} else if w.Items = d.items(); len(w.Items) == 0 {
		d.Fail("the prewrite has no event operations")
	}
	return w, d.finish()
}

func prewriteGrows(body any) bool {
	w := body.(*twophase.Prewrite)
	return putsAny(w.Writes) || slices.ContainsFunc(w.Items, func(it timeline.Item) bool {
		return it.Publish != nil || it.Move != nil || it.Record != nil
	})
}

// Kinds of write. The values are stored on disk and must never be renumbered.
const (
	writePut = iota
	writeDelete
	writeTrace  // only records the request ID; requires feature level TraceLevel
	writeLeased // a put with a key lease; requires feature level KeyLeaseLevel
	writeSpan   // deletes a span; requires feature level SpanLockLevel
)

// keyWrites encodes a list of writes. The caller must pass at least one write.
func (p *parts) keyWrites(writes []mvcc.Write) {
	for i := range writes {
		w := &writes[i]
		p.writes = append(p.writes, w.Span())
		switch {
		case w.End != nil:
			p.body = append(p.body, writeSpan)
		case w.Trace:
			p.body = append(p.body, writeTrace)
		case w.Delete:
			p.body = append(p.body, writeDelete)
		case w.Lease != 0:
			p.body = codec.AppendBytes(binary.AppendVarint(append(p.body, writeLeased), w.Lease), w.Value)
		default:
			p.body = codec.AppendBytes(append(p.body, writePut), w.Value)
		}
	}
}

// keyWrites decodes and returns the command's key writes. It consumes the remaining spans of the
// command's write list, one for each write.
func (d *bodyDecoder) keyWrites() (writes []mvcc.Write) {
	if len(d.writes) == 0 {
		d.Fail("the command must write at least one key, but its write list is empty")
	}
	for len(d.writes) > 0 && !d.Failed() {
		key, kind := d.next(&d.writes), d.Byte()
		w := mvcc.Write{Key: key.Start, Delete: kind == writeDelete, Trace: kind == writeTrace}
		switch {
		case kind == writeSpan && bytes.Compare(key.Start, key.End) < 0:
			w.Delete, w.End = true, key.End
		case !key.IsPoint():
			d.Fail("a write must specify a single key, not a span")
		case kind == writePut:
			w.Value = d.Bytes()
		case kind == writeLeased:
			if w.Lease, w.Value = d.Varint(), d.Bytes(); w.Lease == 0 {
				d.Fail("the lease ID of a put must not be zero")
			}
		case kind > writeLeased:
			d.Fail("a write has the unknown kind %d", kind)
		}
		writes = append(writes, w)
	}
	return writes
}

// These flags describe an encoded twophase.Outcome. The outcome's keys are stored separately, in
// the command's write list. Outcome.Anchor comes first, if it is set, followed by Outcome.Spans.
const (
	outcomeAnchor = 1 << iota
	outcomeLast
)

func encodeResolve(r *twophase.Resolve) (p parts) {
	p.body = binary.AppendUvarint(make([]byte, 0, 32*len(r.Outcomes)), uint64(len(r.Outcomes)))
	p.writes = make([]base.Span, 0, 2*len(r.Outcomes))
	for i := range r.Outcomes {
		o := &r.Outcomes[i]
		if o.Anchor != nil {
			p.writes = append(p.writes, base.PointSpan(o.Anchor))
		}
		p.writes = append(p.writes, o.Spans...)
		p.body = append(codec.AppendAttempt(p.body, o.Attempt),
			codec.Flag(outcomeAnchor, o.Anchor != nil)|codec.Flag(outcomeLast, o.Last))
		p.body = codec.AppendNumbers(p.body, uint64(o.Committed), uint64(len(o.Spans)))
	}
	return p
}

// CommitsUpTo returns the highest commit timestamp among the transactions that an encoded Resolve
// command commits. It returns 0 if the command commits none, or is not a Resolve command.
func CommitsUpTo(env []byte) (at base.Timestamp) {
	if h, err := DecodeHeader(env); err != nil || h.Kind != KindResolve {
		return 0
	}
	c, err := Decode(env)
	if err != nil {
		return 0
	}
	for i := range c.Body.(*twophase.Resolve).Outcomes {
		at = max(at, c.Body.(*twophase.Resolve).Outcomes[i].Committed)
	}
	return at
}

func decodeResolve(d bodyDecoder) (*twophase.Resolve, error) {
	r := &twophase.Resolve{}
	r.Outcomes = codec.List(&d.Reader, 19, func(r *codec.Reader, o *twophase.Outcome) {
		o.Attempt = r.Attempt()
		flags := r.Byte()
		if flags&^(outcomeAnchor|outcomeLast) != 0 {
			r.Fail("a transaction outcome has unknown flags %#x", flags)
		}
		if o.Last = flags&outcomeLast != 0; flags&outcomeAnchor != 0 {
			o.Anchor = d.key()
		}
		o.Committed = base.Timestamp(r.Uvarint())
		if n := r.Uvarint(); n <= uint64(len(d.writes)) {
			o.Spans, d.writes = d.writes[:n:n], d.writes[n:]
		} else {
			r.Fail("the command's body uses more key spans than its envelope lists")
		}
		if len(o.Spans) == 0 {
			o.Spans = nil
		}
	})
	return r, d.finish()
}

// key consumes the next span of the write list, which must be a single key. It never returns nil.
func (d *bodyDecoder) key() []byte {
	s := d.next(&d.writes)
	if !d.Failed() && !s.IsPoint() {
		d.Fail("the location of a transaction record must be a single key, not a span")
	}
	if s.Start == nil {
		return []byte{}
	}
	return s.Start
}

func encodeProbe(q *twophase.Probe) parts {
	return parts{writes: []base.Span{base.PointSpan(q.Anchor)}, body: codec.AppendAttempt(nil, q.Attempt)}
}

func decodeProbe(d bodyDecoder) (*twophase.Probe, error) {
	q := &twophase.Probe{Anchor: d.key(), Attempt: d.Attempt()}
	return q, d.finish()
}

func encodeNothing[T any](*T) parts { return parts{} }

func decodeNothing[T any](d bodyDecoder) (*T, error) { return new(T), d.finish() }

// Flags of an encoded twophase.Response. They are sent between nodes and must never be renumbered.
const (
	responsePrimary = 1 << iota
	responseImplicit
	responseDone
	responseLeft
	responseOutcomes
)

// appendResponses encodes the responses of a two-phase commit command, and appends them to b. The
// responses are the last field of an encoded command result. Results of other commands omit this
// field.
func appendResponses(b []byte, responses []twophase.Response) []byte {
	if len(responses) == 0 {
		return b
	}
	return codec.AppendList(b, responses, func(b []byte, a *twophase.Response) []byte {
		b = append(b, byte(a.State), codec.Flag(responsePrimary, a.Primary)|codec.Flag(responseImplicit, a.Implicit)|
			codec.Flag(responseDone, a.Done)|codec.Flag(responseLeft, a.InUse)|
			codec.Flag(responseOutcomes, len(a.Outcomes) > 0))
		if b = twophase.AppendParts(binary.AppendUvarint(b, uint64(a.At)), a.Parts); len(a.Outcomes) == 0 {
			return b
		}
		return codec.AppendList(b, a.Outcomes, func(b []byte, o *timeline.PublishOutcome) []byte {
			return append(b, byte(*o))
		})
	})
}

func readResponses(d *codec.Reader) []twophase.Response {
	return codec.List(d, 4, func(d *codec.Reader, a *twophase.Response) {
		a.State = twophase.State(d.Byte())
		flags := d.Byte()
		if flags >= responseOutcomes<<1 {
			d.Fail("a two-phase commit response has unknown flags %#x", flags)
		}
		a.Primary, a.Implicit = flags&responsePrimary != 0, flags&responseImplicit != 0
		a.Done, a.InUse = flags&responseDone != 0, flags&responseLeft != 0
		a.At, a.Parts = base.Timestamp(d.Uvarint()), twophase.ReadParts(d)
		if flags&responseOutcomes != 0 {
			a.Outcomes = codec.List(d, 1, func(d *codec.Reader, o *timeline.PublishOutcome) {
				*o = timeline.PublishOutcome(d.Byte())
			})
			if len(a.Outcomes) == 0 {
				d.Fail("a two-phase commit response has an empty list of outcomes")
			}
		}
	})
}

// transactions returns the parts of the range's state that the two-phase commit commands need.
func (a application) transactions() *twophase.Range {
	st := a.state
	r := &twophase.Range{
		Commit:        a.commit(),
		View:          a.view,
		Span:          st.Descriptor.Span,
		Clock:         st.Clock,
		Lead:          st.Lead,
		FeatureLevel:  st.FeatureLevel,
		LastTimestamp: &st.LastTimestamp,
		Locks:         &st.Locks,
		TxnTable:      a.TxnTable,
		Unblocked:     a.Effects.unblocked(),
	}
	if st.Descriptor.Topic != 0 {
		r.Policy = &st.Policy
	}
	return r
}

func applyPrewrite(a application, p *twophase.Prewrite) (Result, error) {
	in := a.transactions()
	response, err := p.Apply(in)
	if err == nil && a.Effects != nil {
		a.Effects.ended(in.Ended, a.state.Clock.Millis())
	}
	return singleResponse(response, err)
}

func applyProbe(a application, q *twophase.Probe) (Result, error) {
	return singleResponse(q.Apply(a.transactions()))
}

func applyResolve(a application, r *twophase.Resolve) (res Result, err error) {
	for i := range r.Outcomes {
		a.state.Clock = max(a.state.Clock, r.Outcomes[i].Committed)
	}
	in := a.transactions()
	res.Responses, err = r.Apply(in)
	if err == nil && a.Effects != nil {
		a.Effects.ended(in.Ended, a.state.Clock.Millis())
	}
	return res, err
}

func applySweepAttempts(a application, s *twophase.Sweep) (Result, error) {
	return Result{}, s.Apply(a.transactions())
}

func applyClose(a application, c *twophase.Close) (Result, error) {
	a.state.Closing = true
	return singleResponse(c.Apply(a.transactions()))
}

func singleResponse(a twophase.Response, err error) (Result, error) {
	if err != nil {
		return Result{}, err
	}
	return Result{Responses: []twophase.Response{a}}, nil
}
