package client

import (
	"cmp"
	"context"
	"fmt"
	"iter"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/transport"
)

// Groups creates, changes and describes consumer groups. Its methods use the protobuf messages of
// the API.
type Groups struct{ c *Client }

// Create creates a consumer group. If r.IfNotExists is set, it returns an existing group unchanged.
func (g *Groups) Create(ctx context.Context, r *almanacv1.GroupsCreateRequest) (*almanacv1.Group, error) {
	response, class := new(almanacv1.GroupsCreateResponse), retry.NonIdempotent
	if r.GetIfNotExists() {
		class = retry.Rerunnable
	}
	switch err := g.c.pool.Unary(ctx, class, almanacv1.Groups_Create_FullMethodName, r, response); {
	case r.GetIfNotExists() && ReasonOf(err) == ReasonAlreadyExists: // an earlier release ignores the field
		existing, err := g.Describe(ctx, r.GetTopic(), r.GetGroup())
		return existing.GetGroup(), err
	case err != nil:
		return nil, err
	case r.GetIfNotExists() && !response.GetCreated():
		object := fmt.Sprintf("group %q of topic %q", r.GetGroup(), r.GetTopic())
		g.c.warnIfDifferent(object, r, response.GetGroup())
		if r.GetStart() != nil && response.GetOtherStart() {
			g.c.warnOnce(object + " exists with another start; to move it, reset it")
		}
		return response.GetGroup(), nil
	}
	return response.GetGroup(), checkPush(r.GetPush(), response.GetGroup())
}

// Alter changes the policy or the push settings of a group.
func (g *Groups) Alter(ctx context.Context, r *almanacv1.GroupsAlterRequest) (*almanacv1.Group, error) {
	response := new(almanacv1.GroupsAlterResponse)
	if err := g.c.pool.Unary(ctx, retry.NonIdempotent, almanacv1.Groups_Alter_FullMethodName, r, response); err != nil {
		return nil, err
	}
	return response.GetGroup(), checkPush(r.GetPush(), response.GetGroup())
}

// checkPush detects that a node of an earlier release has ignored the push settings of a request.
func checkPush(requested *almanacv1.PushSettings, got *almanacv1.Group) error {
	if requested.GetUrl()+requested.GetSecret() == "" || got.GetPushUrl() != "" {
		return nil
	}
	return &Error{
		Reason:  ReasonUnimplemented,
		Message: "the node does not support push delivery, so the group exists but does not push its events",
		Remedy:  "upgrade all nodes, and then set the URL with `almanac group alter --push`",
	}
}

// List returns the groups of a topic, sorted by name.
func (g *Groups) List(ctx context.Context, topic string) ([]*almanacv1.Group, error) {
	response := new(almanacv1.GroupsListResponse)
	if err := g.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Groups_List_FullMethodName,
		&almanacv1.GroupsListRequest{Topic: topic}, response); err != nil {
		return nil, err
	}
	return response.GetGroups(), nil
}

// Describe returns the cursor and the lag of a group in each partition.
func (g *Groups) Describe(ctx context.Context, topic, group string) (*almanacv1.GroupsDescribeResponse, error) {
	response := new(almanacv1.GroupsDescribeResponse)
	request := &almanacv1.GroupsDescribeRequest{Topic: topic, Group: group}
	if err := g.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Groups_Describe_FullMethodName, request, response); err != nil {
		return nil, err
	}
	return response, nil
}

// LastHour returns per-minute statistics of a group for the last hour. If group is empty, it
// returns the totals of all groups of the topic.
func (g *Groups) LastHour(ctx context.Context, topic, group string) ([]*almanacv1.GroupMinute, error) {
	response := new(almanacv1.GroupsLastHourResponse)
	request := &almanacv1.GroupsLastHourRequest{Topic: topic, Group: group}
	if err := g.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Groups_LastHour_FullMethodName, request, response); err != nil {
		return nil, err
	}
	return response.GetMinutes(), nil
}

// Reset moves the cursors of a group to another position, and returns the effect on each partition.
func (g *Groups) Reset(ctx context.Context, r *almanacv1.GroupsResetRequest) ([]*almanacv1.GroupReset, error) {
	response := new(almanacv1.GroupsResetResponse)
	if err := g.c.pool.Unary(ctx, retry.NonIdempotent, almanacv1.Groups_Reset_FullMethodName, r, response); err != nil {
		return nil, err
	}
	return response.GetPartitions(), nil
}

// Delete deletes a group and its dead letters.
func (g *Groups) Delete(ctx context.Context, topic, group string) error {
	request := &almanacv1.GroupsDeleteRequest{Topic: topic, Group: group}
	return g.c.pool.Unary(ctx, retry.NonIdempotent, almanacv1.Groups_Delete_FullMethodName, request,
		new(almanacv1.GroupsDeleteResponse))
}

// DeadLetters inspects, redrives and purges the dead-letter queue of a consumer group.
type DeadLetters struct{ c *Client }

// List iterates over the dead letters that match the selection s. They are sorted by partition, and
// then by their number in the dead-letter queue. If limit is positive, List yields at most that
// many. If a node fails, List resumes on another node. If the iteration fails, List yields the
// error and stops.
func (d *DeadLetters) List(
	ctx context.Context, s *almanacv1.DeadLetterSelection, limit int,
) iter.Seq2[*almanacv1.DeadLetter, error] {
	return func(yield func(*almanacv1.DeadLetter, error) bool) {
		r := &almanacv1.DeadLettersListRequest{Select: s, Limit: uint32(max(limit, 0))}
		if e := rpcerr.CheckText(r); e != nil {
			yield(nil, e)
			return
		}
		var last *almanacv1.DeadLetter
		n := 0
		take := func(piece *almanacv1.DeadLettersListResponse) bool {
			for _, l := range piece.GetLetters() {
				if last != nil && cmp.Or(cmp.Compare(l.GetPartition(), last.GetPartition()),
					cmp.Compare(l.GetNumber(), last.GetNumber())) <= 0 {
					continue // already yielded before the retry
				}
				if last, n = l, n+1; !yield(l, nil) || n == limit {
					return false
				}
			}
			return true
		}
		failed := d.c.pool.Resume(ctx, retry.Idempotent, func(s *transport.Server) (bool, *Error) {
			before := n
			_, e := transport.Streamed(ctx, almanacv1.NewDeadLettersClient(s.Conn).List, r, take)
			return n > before, e
		})
		if failed != nil {
			yield(nil, failed)
		}
	}
}

// Get returns one dead letter. The selection s must specify its partition and its number.
func (d *DeadLetters) Get(ctx context.Context, s *almanacv1.DeadLetterSelection) (*almanacv1.DeadLetter, error) {
	response := new(almanacv1.DeadLettersGetResponse)
	if err := d.c.pool.Unary(ctx, retry.Idempotent, almanacv1.DeadLetters_Get_FullMethodName,
		&almanacv1.DeadLettersGetRequest{Select: s}, response); err != nil {
		return nil, err
	}
	return response.GetLetter(), nil
}

// Redrive delivers the selected dead letters to the group again. If rate is positive, it redrives
// at most that many per second. It waits while the group's retry list is full.
//
// The callback `progress` receives the number of dead letters redriven so far. After an error, call
// Redrive again to continue with the remaining dead letters.
func (d *DeadLetters) Redrive(
	ctx context.Context, s *almanacv1.DeadLetterSelection, rate int, progress func(done uint64),
) error {
	r := &almanacv1.DeadLettersRedriveRequest{Select: s, Rate: uint32(max(rate, 0))}
	return d.c.resumeWithProgress(ctx, progress, func(s *transport.Server, report func(uint64)) *Error {
		_, e := transport.Streamed(ctx, almanacv1.NewDeadLettersClient(s.Conn).Redrive, r,
			func(piece *almanacv1.DeadLettersRedriveResponse) bool {
				report(piece.GetDone())
				return true
			})
		return e
	})
}

// Purge deletes the selected dead letters. It calls the progress function with the number deleted
// so far.
func (d *DeadLetters) Purge(ctx context.Context, s *almanacv1.DeadLetterSelection, progress func(done uint64)) error {
	r := &almanacv1.DeadLettersPurgeRequest{Select: s}
	return d.c.resumeWithProgress(ctx, progress, func(s *transport.Server, report func(uint64)) *Error {
		_, e := transport.Streamed(ctx, almanacv1.NewDeadLettersClient(s.Conn).Purge, r,
			func(piece *almanacv1.DeadLettersPurgeResponse) bool {
				report(piece.GetDone())
				return true
			})
		return e
	})
}
