package client

import (
	"context"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// Groups creates, changes and describes consumer groups. Its methods use the protobuf messages of
// the API.
type Groups struct{ c *Client }

// Create creates a consumer group. If r.IfNotExists is set, it gives an existing group the policy
// and the push settings that r states, and changes others only if they contradict those. The start
// applies only to a new group.
func (g *Groups) Create(ctx context.Context, r *almanacv1.GroupsCreateRequest) (*almanacv1.Group, error) {
	response, err := g.create(ctx, r)
	if err != nil {
		return nil, err
	}
	group := response.GetGroup()
	if !r.GetIfNotExists() || response.GetCreated() || hasSettings(group, r) {
		return group, nil
	}
	policy := fitPolicy(r.Policy, group.GetPolicy())
	return g.Alter(ctx, &almanacv1.GroupsAlterRequest{Topic: r.Topic, Group: r.Group, Policy: policy, Push: r.Push})
}

// fitPolicy returns the stated settings, and changes those current ones that would contradict them.
func fitPolicy(stated, current *almanacv1.GroupPolicy) *almanacv1.GroupPolicy {
	if stated == nil {
		return nil
	}
	p := proto.CloneOf(stated)
	if p.GetBackoffMs() != 0 || p.GetBackoffMaxMs() != 0 {
		first, limit := backoffRange(wire.Duration(p.GetBackoffMs()), wire.Duration(p.GetBackoffMaxMs()),
			wire.Duration(current.GetBackoffMs()), wire.Duration(current.GetBackoffMaxMs()))
		p.BackoffMs, p.BackoffMaxMs = new(wire.Millis(first)), new(wire.Millis(limit))
	}
	if p.Mode == almanacv1.GroupMode_GROUP_MODE_ORDERED && p.KeyInFlight == nil && current.GetKeyInFlight() > 1 {
		p.KeyInFlight = new(uint32) // An ordered group cannot keep that limit.
	}
	return p
}

// hasSettings reports whether a group certainly has the settings that a request states. No response
// shows a secret.
func hasSettings(group *almanacv1.Group, r *almanacv1.GroupsCreateRequest) bool {
	if p := r.GetPush(); p != nil {
		otherURL := p.Url != nil && p.GetUrl() != group.GetPushUrl()
		if otherURL || p.Secret != nil {
			return false
		}
	}
	return len(differences(r.GetPolicy().ProtoReflect(), group.GetPolicy().ProtoReflect())) == 0
}

// create leaves an existing group unchanged.
func (g *Groups) create(
	ctx context.Context, r *almanacv1.GroupsCreateRequest,
) (*almanacv1.GroupsCreateResponse, error) {
	response, class := new(almanacv1.GroupsCreateResponse), retry.NonIdempotent
	if r.GetIfNotExists() {
		class = retry.Rerunnable
	}
	if err := g.c.pool.Unary(ctx, class, almanacv1.Groups_Create_FullMethodName, r, response); err != nil {
		return nil, err
	}
	return response, nil
}

// Alter changes the policy or the push settings of a group.
func (g *Groups) Alter(ctx context.Context, r *almanacv1.GroupsAlterRequest) (*almanacv1.Group, error) {
	response := new(almanacv1.GroupsAlterResponse)
	if err := g.c.pool.Unary(ctx, retry.NonIdempotent, almanacv1.Groups_Alter_FullMethodName, r, response); err != nil {
		return nil, err
	}
	return response.GetGroup(), nil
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
	err := g.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Groups_Describe_FullMethodName, request, response)
	if err != nil {
		return nil, err
	}
	return response, nil
}

// LastHour returns per-minute statistics of a group for the last hour. If group is empty, it
// returns the totals of all groups of the topic.
func (g *Groups) LastHour(ctx context.Context, topic, group string) ([]*almanacv1.GroupMinute, error) {
	response := new(almanacv1.GroupsLastHourResponse)
	request := &almanacv1.GroupsLastHourRequest{Topic: topic, Group: group}
	err := g.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Groups_LastHour_FullMethodName, request, response)
	if err != nil {
		return nil, err
	}
	return response.GetMinutes(), nil
}

// Reset moves the cursors of a group to another position, and returns the effect on each partition.
// It keeps the jobs that are snoozed, in backoff, or behind such a job with their ordering key.
func (g *Groups) Reset(ctx context.Context, r *almanacv1.GroupsResetRequest) ([]*almanacv1.GroupReset, error) {
	request := &almanacv1.GroupsResetRequest{KeepWaiting: true} // A node of 0.5.0 drops them otherwise.
	proto.Merge(request, r)
	response := new(almanacv1.GroupsResetResponse)
	err := g.c.pool.Unary(ctx, retry.NonIdempotent, almanacv1.Groups_Reset_FullMethodName, request, response)
	if err != nil {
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
