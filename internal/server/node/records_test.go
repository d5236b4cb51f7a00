package node

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/poll"
)

const (
	stepAction    = almanacv1.RecordAction_RECORD_ACTION_STEP
	sleepAction   = almanacv1.RecordAction_RECORD_ACTION_SLEEP
	suspendAction = almanacv1.RecordAction_RECORD_ACTION_SUSPEND
	finishAction  = almanacv1.RecordAction_RECORD_ACTION_FINISH
)

func (p *polled) records() almanacv1.RecordsClient {
	return almanacv1.NewRecordsClient(p.Conn())
}

func (p *polled) write(writes ...*almanacv1.RecordWrite) []*almanacv1.RecordWritten {
	r, err := p.records().Write(p.ctx, &almanacv1.RecordsWriteRequest{Topic: "t", Group: "g", Writes: writes})
	p.check(r, err)
	return r.Results
}

// awaitRequest names the jobs with the IDs from 0 to count-1.
func awaitRequest(count int) *almanacv1.RecordsAwaitRequest {
	request := &almanacv1.RecordsAwaitRequest{Topic: "t", Group: "g", WaitMs: new(int64(60_000))}
	for i := range count {
		request.Events = append(request.Events, &almanacv1.EventRef{MessageId: fmt.Sprint(i)})
	}
	return request
}

// streamAll returns the ended jobs of an awaitRequest from one call of AwaitAll.
func (p *polled) streamAll(count int) (map[string]*almanacv1.JobRecord, error) {
	return p.streamEnded(awaitRequest(count))
}

func (p *polled) streamEnded(request *almanacv1.RecordsAwaitRequest) (map[string]*almanacv1.JobRecord, error) {
	stream, err := p.records().AwaitAll(p.ctx, request)
	if err != nil {
		return nil, err
	}
	ended := map[string]*almanacv1.JobRecord{}
	for {
		r, err := stream.Recv()
		if err == io.EOF {
			return ended, nil
		}
		if err != nil {
			return nil, err
		}
		for _, record := range r.Records {
			id := fmt.Sprint(record.Index)
			if ended[id] != nil {
				return nil, fmt.Errorf("job %s was sent twice", id)
			}
			ended[id] = record
		}
	}
}

// awaitAll is like streamAll, but repeats Await.
func (p *polled) awaitAll(count int) (map[string]*almanacv1.JobRecord, error) {
	request := awaitRequest(count)
	ended := map[string]*almanacv1.JobRecord{}
	for len(request.Events) > 0 {
		r, err := p.records().Await(p.ctx, request)
		if err != nil {
			return nil, err
		}
		for _, record := range r.Records {
			ended[request.Events[record.Index].MessageId] = record
		}
		request.Events = slices.DeleteFunc(request.Events,
			func(e *almanacv1.EventRef) bool { return ended[e.MessageId] != nil })
	}
	return ended, nil
}

func TestRecordsAwaitReturnsEveryEndAcrossSplit(t *testing.T) {
	testEveryEndAcrossSplit(t, (*polled).awaitAll)
}

func TestRecordsAwaitAllReturnsEveryEndAcrossSplit(t *testing.T) {
	testEveryEndAcrossSplit(t, (*polled).streamAll)
}

// Together, the results exceed both one command and one response.
func testEveryEndAcrossSplit(t *testing.T, await func(*polled, int) (map[string]*almanacv1.JobRecord, error)) {
	t.Parallel()
	p := startPolled(t, 14, 1, &almanacv1.GroupPolicy{})
	var ended map[string]*almanacv1.JobRecord
	done := make(chan error)
	go func() {
		var err error
		ended, err = await(p, len(p.deliveries))
		done <- err
	}()
	p.check(p.cluster.Split(p.ctx, &almanacv1.SplitRequest{Topic: "t", Partition: 1}))
	p.update(p.deliveries[0], "GIVE_UP", 0)
	p.update(p.deliveries[1], "ACK", 0)
	p.check(p.Events.Cancel(p.ctx, "t", client.EventRef{MessageID: p.deliveries[2].MessageId}))
	var writes []*almanacv1.RecordWrite
	for _, d := range p.deliveries {
		value := fmt.Appendf(nil, "%*s", timeline.MaxValueBytes, d.MessageId)
		writes = append(writes, &almanacv1.RecordWrite{DeliveryId: d.Id, Action: finishAction, Value: value})
	}
	written := p.write(writes...)
	// A node may reject single writes, which every client then repeats.
	for i := range written {
		poll.Until(t, 10*time.Second, "the write", func(context.Context) string {
			if written[i].Error != nil {
				t.Log(written[i].Error)
				written[i] = p.write(writes[i])[0]
			}
			return written[i].GetError().GetMessage()
		})
	}
	p.check(nil, <-done)
	for i, d := range p.deliveries {
		want := "RECORD_OUTCOME_DONE JOB_STATUS_SUCCEEDED " + d.MessageId
		if i < 3 {
			want = "RECORD_OUTCOME_LATE JOB_STATUS_" + []string{"DEAD ", "FINISHED ", "CANCELLED "}[i]
		}
		r := ended[d.MessageId]
		if got := fmt.Sprint(written[i].Outcome, r.Status, " ", strings.TrimSpace(string(r.Result))); got != want {
			t.Errorf("job %d: %s, want %s", i, got, want)
		}
	}
}

func TestRecordsAreReadOnlyWithinTheMemoryBudget(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 1, 1, &almanacv1.GroupPolicy{})
	p.write(&almanacv1.RecordWrite{DeliveryId: p.deliveries[0].Id, Action: finishAction, Value: []byte("small")})
	want := func(code codes.Code, httpStatus int) {
		t.Helper()
		refs := awaitRequest(1).Events
		errs := map[string]error{}
		_, errs["Await"] = p.awaitAll(1)
		immediate := awaitRequest(1)
		immediate.WaitMs = new(int64(0)) // A stream would spend its wait on waiting for memory.
		_, errs["AwaitAll"] = p.streamEnded(immediate)
		_, errs["Load"] = p.records().Load(p.ctx, &almanacv1.RecordsLoadRequest{Topic: "t", Group: "g", Events: refs})
		_, errs["Describe"] = p.records().Describe(p.ctx,
			&almanacv1.RecordsDescribeRequest{Topic: "t", Group: "g", Event: refs[0]})
		for method, err := range errs {
			if got := p.readOverHTTP(method); grpcstatus.Code(err) != code || got != httpStatus {
				t.Errorf("%s: %v over gRPC and %d over HTTP, want %v and %d", method, err, got, code, httpStatus)
			}
		}
	}
	// The remainder suffices for this result, but the node cannot know that before it has read it.
	pool := p.node.memory.requests
	taken := int(pool.Limit()) - timeline.MaxValueBytes
	pool.Hold(taken)
	want(codes.ResourceExhausted, http.StatusTooManyRequests)
	pool.Put(taken)
	want(codes.OK, http.StatusOK)
	poll.Until(t, 10*time.Second, "the release of all memory", func(context.Context) int64 { return pool.Used() })
}

// readOverHTTP asks for the job with the ID 0, and returns the response's status.
func (p *polled) readOverHTTP(method string) int {
	body := `{"topic": "t", "group": "g", "events": [{"messageId": "0"}]}`
	switch method {
	case "AwaitAll":
		body = `{"topic": "t", "group": "g", "events": [{"messageId": "0"}], "waitMs": 0}`
	case "Describe":
		body = `{"topic": "t", "group": "g", "event": {"messageId": "0"}}`
	}
	url := "http://" + p.node.HTTPAddress() + "/almanac.v1.Records/" + method
	r, err := http.NewRequestWithContext(p.ctx, http.MethodPost, url, strings.NewReader(body))
	p.check(r, err)
	r.Header = http.Header{"Content-Type": {"application/json"}, "Accept": {"application/x-ndjson"}}
	r.Close = true
	response, err := http.DefaultClient.Do(r)
	p.check(response, err)
	defer response.Body.Close()
	return response.StatusCode
}

func TestRecordsAwaitOfManyJobsQueuesWithScans(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	p.check(p.awaitAll(1000)) // The jobs are unknown, which ends their wait.
	for range p.node.memory.scans {
		end, err := memberOf(p.node).store.BeginScan(p.ctx, 0, time.Minute)
		p.check(nil, err)
		defer end()
	}
	p.check(p.awaitAll(10))
	ctx, cancel := context.WithTimeout(p.ctx, 300*time.Millisecond)
	defer cancel()
	if _, err := p.records().Await(ctx, awaitRequest(1000)); err == nil {
		t.Error("the node read 1,000 jobs although all slots for scans were taken")
	}
}

// A node of this size allows a connection only 32 ordinary streams.
func TestRecordsAwaitAllServesManyStreamsUntilTheNodeStops(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 1, 1, &almanacv1.GroupPolicy{})
	streams := make([]almanacv1.Records_AwaitAllClient, 150)
	for i := range streams {
		var err error
		streams[i], err = p.records().AwaitAll(p.ctx, awaitRequest(2))
		p.check(nil, err)
		p.check(streams[i].Recv()) // The second job is unknown.
	}
	stop(p.node)
	var err error
	for err == nil {
		_, err = streams[0].Recv()
	}
	if !strings.Contains(err.Error(), "shutting down") {
		t.Errorf("the stream ended with %v", err)
	}
}

func TestRecordsWriteRejectsEachBadWriteAlone(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 1, 1, &almanacv1.GroupPolicy{})
	other, err := p.events.Receive(p.ctx, &almanacv1.ReceiveRequest{Topic: "t", Group: "other"})
	p.check(other, err)
	id := p.deliveries[0].Id
	for cause, bad := range map[string]*almanacv1.RecordWrite{
		"delivery ID":     {Action: finishAction},
		"different topic": {DeliveryId: other.Events[0].Id, Action: finishAction},
		"valid action":    {DeliveryId: id, Action: 99, Name: "a"},
		"restart needs":   {DeliveryId: id, Action: almanacv1.RecordAction_RECORD_ACTION_RESTART},
		"1 to 256":        {DeliveryId: id, Action: stepAction},
		"256 KiB":         {DeliveryId: id, Action: finishAction, Value: make([]byte, timeline.MaxValueBytes+1)},
		"does not use":    {DeliveryId: id, Action: finishAction, Name: "a"},
		"365 days":        {DeliveryId: id, Action: sleepAction, Name: "a", DurationMs: new(int64(-1))},
		"sleep needs":     {DeliveryId: id, Action: sleepAction, Name: "a"},
		"that it awaits":  {DeliveryId: id, Action: suspendAction},
	} {
		got := p.write(bad, &almanacv1.RecordWrite{DeliveryId: id, Action: stepAction, Name: cause})
		if !strings.Contains(got[0].GetError().GetMessage(), cause) || got[1].Error != nil {
			t.Errorf("%s: %v", cause, got)
		}
	}
}

func TestRecordsFollowRecreatedGroup(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 1, 1, &almanacv1.GroupPolicy{})
	p.write(&almanacv1.RecordWrite{DeliveryId: p.deliveries[0].Id, Action: finishAction})
	p.check(p.awaitAll(1))
	groups := almanacv1.NewGroupsClient(p.Conn())
	p.check(groups.Delete(p.ctx, &almanacv1.GroupsDeleteRequest{Topic: "t", Group: "g"}))
	request := &almanacv1.RecordsDescribeRequest{Topic: "t", Group: "g", Event: &almanacv1.EventRef{MessageId: "0"}}
	if r, err := p.records().Describe(p.ctx, request); grpcstatus.Code(err) != codes.NotFound {
		t.Fatalf("the deleted group has %v, %v", r, err)
	}
	p.receive(60_000)
	poll.Until(t, time.Minute, "the new group's job", func(ctx context.Context) error {
		r, err := p.records().Describe(ctx, request)
		if r.GetRecord().GetStatus() != almanacv1.JobStatus_JOB_STATUS_RUNNING {
			return fmt.Errorf("%v, %v", r, err)
		}
		return nil
	})
}
