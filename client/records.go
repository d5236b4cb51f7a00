package client

import (
	"context"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
)

// Records reads the records of jobs, and sends signals to them. Its values are opaque bytes.
type Records struct{ c *Client }

// Describe returns a job's status, progress and outcome, and with request.Steps also its steps and
// signals.
func (r *Records) Describe(
	ctx context.Context, request *almanacv1.RecordsDescribeRequest,
) (*almanacv1.JobRecord, error) {
	response := new(almanacv1.RecordsDescribeResponse)
	if err := r.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Records_Describe_FullMethodName, request, response); err != nil {
		return nil, err
	}
	return response.GetRecord(), nil
}

// Signal stores a signal for an event. Its outcome is done, duplicate or late. The client assigns
// the request ID, so that its own retries are not reported as duplicates.
func (r *Records) Signal(
	ctx context.Context, request *almanacv1.RecordsSignalRequest,
) (almanacv1.RecordOutcome, error) {
	request = proto.CloneOf(request)
	request.RequestId = new(almanacv1.RequestId)
	response := new(almanacv1.RecordsSignalResponse)
	err := r.c.pool.Write(ctx, request.RequestId, almanacv1.Records_Signal_FullMethodName, request, response)
	return response.GetOutcome(), err
}
