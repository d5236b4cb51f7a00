package command

import (
	"encoding/binary"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// This file encodes, decodes and applies publish commands. Every command lists the keys that it
// writes. In a publish command, that list identifies the target partitions.

func encodePublish(pub *timeline.Publish) (p parts) {
	size := binary.MaxVarintLen32
	for i := range pub.Batches {
		p.partition(pub.Batches[i].Partition)
		size += 2*binary.MaxVarintLen32 + maxPartBytes*len(pub.Batches[i].Parts)
		for j := range pub.Batches[i].Events {
			size += pub.Batches[i].Events[j].MaxEncodedBytes()
		}
	}
	p.reserveEnvelope(size)
	p.body = binary.AppendUvarint(p.body, uint64(len(pub.Batches)))
	for i := range pub.Batches {
		batch := &pub.Batches[i]
		p.body = binary.AppendUvarint(p.body, uint64(len(batch.Events)))
		for j := range batch.Events {
			p.body = timeline.AppendNewEvent(p.body, &batch.Events[j])
		}
	}
	if slices.ContainsFunc(pub.Batches, func(b timeline.Batch) bool { return len(b.Parts) > 0 }) {
		for i := range pub.Batches {
			p.body = codec.AppendList(p.body, pub.Batches[i].Parts, appendPart)
		}
	}
	return p
}

// maxPartBytes is the maximum encoded size of a timeline.Part.
const maxPartBytes = 16 + 2*binary.MaxVarintLen32 + 1

func appendPart(b []byte, part *timeline.Part) []byte {
	b = codec.AppendNumbers(codec.AppendRequest(b, part.Request), uint64(part.First), uint64(part.Events))
	return codec.AppendBool(b, part.Atomic)
}

// parts decodes batch.Parts. That list divides the batch's events into consecutive runs, and names
// the request that published each run. Unless the list is empty, it must include every event of the
// batch.
func (d *bodyDecoder) parts(batch *timeline.Batch) {
	batch.Parts = codec.List(&d.Reader, 19, func(r *codec.Reader, p *timeline.Part) {
		*p = timeline.Part{Request: r.Request(), First: r.Uint32(), Events: r.Uint32(), Atomic: r.Bool()}
	})
	n := uint64(0)
	for _, p := range batch.Parts {
		n += uint64(p.Events)
	}
	if len(batch.Parts) > 0 && n != uint64(len(batch.Events)) {
		d.Fail("the requests in a batch declare %d events in total, but the batch has %d", n, len(batch.Events))
	}
}

func decodePublish(d bodyDecoder) (*timeline.Publish, error) {
	p := &timeline.Publish{Batches: codec.Make[timeline.Batch](&d.Reader, 1)}
	for i := range p.Batches {
		batch := &p.Batches[i]
		batch.Partition = d.partition()
		batch.Events = codec.Make[timeline.NewEvent](&d.Reader, 7)
		var previous []timeline.Header
		for j := range batch.Events {
			timeline.ReadNewEvent(&d.Reader, &batch.Events[j], previous)
			previous = batch.Events[j].Headers
		}
	}
	if d.Len() > 0 { // any remaining bytes are the optional request IDs
		none := true
		for i := range p.Batches {
			d.parts(&p.Batches[i])
			none = none && len(p.Batches[i].Parts) == 0
		}
		if none {
			d.Fail("the list of request IDs is present but empty")
		}
	}
	return p, d.finish()
}

func applyPublish(a application, p *timeline.Publish) (res Result, err error) {
	for i := range p.Batches {
		batch := &p.Batches[i]
		for j := range batch.Parts {
			part := &batch.Parts[j]
			if f := a.checkRequestTime(part.Request, a.Timestamp); f != nil {
				return Result{Rejection: f}, nil
			}
			part.New = a.RequestLog.New(partID(batch.Partition.Partition, part), a.Timestamp)
		}
	}
	env := a.eventEnv()
	if a.Effects != nil {
		env = env.ReportingCancels(&a.Effects.Cancelled)
	}
	res.Published, err = timeline.ApplyPublish(env, a.Timestamp, p)
	if err == nil && a.Effects != nil {
		a.Effects.published(p, res.Published, a.state.Clock.Millis())
	}
	return res, err
}

// partID returns the ID under which the RequestLog records one part of a publish request. A request
// may be divided into several parts, and each needs its own ID. The ID is a hash, but a collision
// is harmless: it only causes an unnecessary search for an earlier attempt.
func partID(p base.Partition, part *timeline.Part) base.RequestID {
	name := part.Request
	name.Client += (uint64(p)<<32 | uint64(part.First)) * 0x9e3779b97f4a7c15
	return name
}
