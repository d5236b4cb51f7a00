package steps

import (
	"context"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/batch"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/transport"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// maxSharedWriteBytes keeps a shared request well below 1 MiB, which is nginx's default limit.
const maxSharedWriteBytes = (512 << 10) / batch.MaxItems

// Requests lets the concurrent jobs of a client share the requests for their records. The zero
// value is ready for use.
type Requests struct {
	writes batch.Batcher[target, *almanacv1.RecordWrite, *almanacv1.RecordWritten]
	loads  batch.Batcher[loadTarget, *almanacv1.EventRef, *almanacv1.JobRecord]
}

// target is what the calls of a shared request have in common.
type target struct {
	server       *transport.Server
	topic, group string
	// A request waits for its slowest range, which must not delay the jobs of other ranges.
	partition   uint32
	traceparent string // A request belongs to one trace.
}

type loadTarget struct {
	target
	summary bool
}

func (r *Record) target(ctx context.Context, s *transport.Server) target {
	return target{
		server: s, topic: r.Topic, group: r.Group, partition: r.Event.Partition, traceparent: wire.Traceparent(ctx),
	}
}

// write makes one attempt to apply a write.
func (r *Requests) write(
	ctx context.Context, t target, w *almanacv1.RecordWrite,
) (*almanacv1.RecordWritten, *rpcerr.Error) {
	if proto.Size(w) > maxSharedWriteBytes {
		return batch.One(ctx, w, t.sendWrites)
	}
	return r.writes.Do(ctx, t, w, t.sendWrites)
}

// load makes one attempt to read a record. It returns nil if the node has omitted that.
func (r *Requests) load(
	ctx context.Context, t loadTarget, event *almanacv1.EventRef,
) (*almanacv1.JobRecord, *rpcerr.Error) {
	return r.loads.Do(ctx, t, event, t.sendLoads)
}

func (t target) sendWrites(
	ctx context.Context, writes []*almanacv1.RecordWrite,
) ([]*almanacv1.RecordWritten, *rpcerr.Error) {
	request := &almanacv1.RecordsWriteRequest{Topic: t.topic, Group: t.group, Writes: writes}
	response := new(almanacv1.RecordsWriteResponse)
	if e := t.server.Unary(ctx, almanacv1.Records_Write_FullMethodName, request, response); e != nil {
		return nil, e
	}
	if len(response.Results) != len(writes) {
		return nil, &rpcerr.Error{
			Reason: rpcerr.ReasonInternal, Message: "the server did not return one result per write",
		}
	}
	return response.Results, nil
}

func (t loadTarget) sendLoads(
	ctx context.Context, events []*almanacv1.EventRef,
) ([]*almanacv1.JobRecord, *rpcerr.Error) {
	request := &almanacv1.RecordsLoadRequest{Topic: t.topic, Group: t.group, Summary: t.summary, Events: events}
	response := new(almanacv1.RecordsLoadResponse)
	if e := t.server.Unary(ctx, almanacv1.Records_Load_FullMethodName, request, response); e != nil {
		return nil, e
	}
	records := make([]*almanacv1.JobRecord, len(events))
	for _, record := range response.Records {
		if record.Index >= uint32(len(records)) {
			return nil, &rpcerr.Error{
				Reason: rpcerr.ReasonInternal, Message: "the server returned a job that was not requested",
			}
		}
		records[record.Index] = record
	}
	return records, nil
}
