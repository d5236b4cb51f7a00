package grpcapi

import (
	"context"
	"math"
	"slices"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// groupsServer is the Groups service.
type groupsServer struct {
	almanacv1.UnsafeGroupsServer
	*errorEncoder
	groups     Groups
	pusher     Pusher
	catalogue  Catalogue
	node       Node
	authorizer *auth.Authorizer
}

// Create implements almanacv1.GroupsServer.
func (s *groupsServer) Create(
	ctx context.Context, r *almanacv1.GroupsCreateRequest,
) (*almanacv1.GroupsCreateResponse, error) {
	start, err := startOf(r.Start)
	if err == nil {
		err = checkPolicy(r.Policy)
	}
	if err != nil {
		return nil, s.status(err)
	}
	as := events.NewGroup{Start: start}
	setPolicy(&as.Policy, r.Policy)
	if err := s.setPush(&as.Push, r.Push); err != nil {
		return nil, s.status(err)
	}
	group, err := s.groups.Create(ctx, r.Topic, r.Group, as)
	if existed := fault.KindOf(err) == fault.AlreadyExists && group.ID != 0; err != nil && !(existed && r.IfNotExists) {
		return nil, s.status(err)
	}
	return &almanacv1.GroupsCreateResponse{
		Group: s.groupMessage(&group), Created: err == nil, OtherStart: err != nil && group.Start != start,
	}, nil
}

// Alter implements almanacv1.GroupsServer.
func (s *groupsServer) Alter(
	ctx context.Context, r *almanacv1.GroupsAlterRequest,
) (*almanacv1.GroupsAlterResponse, error) {
	if err := checkPolicy(r.Policy); err != nil {
		return nil, s.status(err)
	}
	pushed := false
	group, err := s.groups.Alter(ctx, r.Topic, r.Group, func(g *catalogue.Group) error {
		pushed = g.Push.URL != ""
		setPolicy(&g.Policy, r.Policy)
		return s.setPush(&g.Push, r.Push)
	})
	// A repeated request finds the target already removed, but must still wait for the sender.
	if err == nil && (pushed || r.Push != nil) {
		err = fault.Partial(s.pusher.Await(ctx, &group),
			"the group was changed, but its events may still be pushed with the old settings", "repeat the request")
	}
	if err != nil {
		return nil, s.status(err)
	}
	return &almanacv1.GroupsAlterResponse{Group: s.groupMessage(&group)}, nil
}

// List implements almanacv1.GroupsServer.
func (s *groupsServer) List(
	ctx context.Context, r *almanacv1.GroupsListRequest,
) (*almanacv1.GroupsListResponse, error) {
	all, err := s.groups.List(ctx, r.Topic)
	all = slices.DeleteFunc(all, func(g catalogue.Group) bool { return g.Deleted })
	groups, total := paginate(r, all, func(g *catalogue.Group) string { return g.Name })
	resp := &almanacv1.GroupsListResponse{Total: total}
	for i := range groups {
		resp.Groups = append(resp.Groups, s.visibleGroup(ctx, r.Topic, &groups[i]))
	}
	return resp, s.status(err)
}

// Describe implements almanacv1.GroupsServer.
func (s *groupsServer) Describe(
	ctx context.Context, r *almanacv1.GroupsDescribeRequest,
) (*almanacv1.GroupsDescribeResponse, error) {
	group, parts, err := s.groups.Describe(ctx, r.Topic, r.Group)
	if err != nil {
		return nil, s.status(err)
	}
	resp := &almanacv1.GroupsDescribeResponse{Group: s.visibleGroup(ctx, r.Topic, &group)}
	if group.Push.URL != "" {
		sender, err := s.pusher.Status(ctx, &group)
		if err != nil {
			return nil, s.status(err)
		}
		resp.PushUnavailableSinceMs, resp.PushError = sender.SinceMS, sender.Cause
	}
	states := apimsg.GroupStates(parts)
	for i := range parts {
		p := &parts[i]
		g := &p.Group
		resp.Partitions = append(resp.Partitions, &almanacv1.GroupPartition{
			Partition: uint32(p.Partition), Cursor: &almanacv1.Position{DueMs: g.Cursor.DueMS, Sequence: g.Cursor.Seq},
			Lag: p.Lag, LagMore: p.More, OldestMs: p.OldestMS, Retrying: g.Retrying, Dead: g.Dead,
			InFlight: p.Dispatch.InFlight, State: states[i],
			Dropped: g.Dropped, BlockedKeys: g.BlockedKeys,
		})
	}
	return resp, nil
}

// Reset implements almanacv1.GroupsServer.
func (s *groupsServer) Reset(
	ctx context.Context, r *almanacv1.GroupsResetRequest,
) (*almanacv1.GroupsResetResponse, error) {
	to, err := startOf(r.To)
	if err == nil && r.To.GetPosition() != nil && r.Partition == nil {
		err = fault.New(fault.Invalid, "a position requires a partition").
			WithRemedy("specify the partition that contains the position")
	}
	if err != nil {
		return nil, s.status(err)
	}
	options := events.ResetOptions{DryRun: r.DryRun}
	effects, err := s.groups.Reset(ctx, r.Topic, r.Group, partitionOf(r.Partition), to, options)
	resp := &almanacv1.GroupsResetResponse{}
	for _, e := range effects {
		resp.Partitions = append(resp.Partitions, &almanacv1.GroupReset{
			Partition: uint32(e.Partition),
			Cursor:    &almanacv1.Position{DueMs: e.Cursor.DueMS, Sequence: e.Cursor.Seq},
			Again:     e.Again,
			Skipped:   e.Skipped,
			GoneMs:    e.GoneMS(&to),
			Woken:     e.Woken,
		})
	}
	return resp, s.status(err)
}

// Delete implements almanacv1.GroupsServer.
func (s *groupsServer) Delete(
	ctx context.Context, r *almanacv1.GroupsDeleteRequest,
) (*almanacv1.GroupsDeleteResponse, error) {
	return &almanacv1.GroupsDeleteResponse{}, s.status(s.groups.Delete(ctx, r.Topic, r.Group))
}

func partitionOf(p *uint32) *base.Partition {
	if p == nil {
		return nil
	}
	return new(base.Partition(*p))
}

// startOf validates and converts the start position of a consumer group.
func startOf(m *almanacv1.GroupStart) (timeline.Start, error) {
	at, rule := m.GetPosition(), m.GetRule()
	set := 0
	for _, is := range []bool{at != nil, rule != 0, m.GetAtMs() != 0} {
		if is {
			set++
		}
	}
	switch {
	case set > 1:
		return timeline.Start{}, fault.New(fault.Invalid,
			"a group's start must set at most one of the fields \"rule\", \"at_ms\" and \"position\"")
	case m.GetAtMs() < 0 || at.GetDueMs() < 0:
		return timeline.Start{}, fault.New(fault.Invalid, "a group's start time must not be before 1970")
	case at != nil && at.GetSequence() > 0:
		return timeline.Start{
			Rule: timeline.StartBehind, Behind: base.Position{DueMS: at.GetDueMs(), Seq: at.GetSequence() - 1},
		}, nil
	case at != nil || m.GetAtMs() != 0:
		before := max(at.GetDueMs()+m.GetAtMs(), 1) - 1
		return timeline.Start{
			Rule: timeline.StartBehind, Behind: base.Position{DueMS: before, Seq: math.MaxUint64},
		}, nil
	case rule == almanacv1.StartRule_START_RULE_LATEST:
		return timeline.Start{Rule: timeline.StartLatest}, nil
	case rule <= almanacv1.StartRule_START_RULE_EARLIEST:
		return timeline.Start{Rule: timeline.StartEarliest}, nil
	}
	return timeline.Start{}, fault.New(fault.Invalid, "start rule %d is unknown",
		rule).WithRemedy("use earliest or latest")
}

// checkPolicy rejects a consumer group policy that explicitly sets a limit to 0. Once stored, the 0
// would mean "use the default".
func checkPolicy(m *almanacv1.GroupPolicy) error {
	if m == nil {
		return nil
	}
	for _, f := range []struct {
		name string
		zero bool
	}{
		{"ack_deadline_ms", isZero(m.AckDeadlineMs)}, {"max_attempts", isZero(m.MaxAttempts)},
		{"max_deliveries", isZero(m.MaxDeliveries)},
		{"backoff_ms", isZero(m.BackoffMs)}, {"backoff_max_ms", isZero(m.BackoffMaxMs)}, {"window", isZero(m.Window)},
	} {
		if f.zero {
			return fault.New(fault.Invalid, "%s must not be 0",
				f.name).WithRemedy("use a positive number, or omit the field")
		}
	}
	return nil
}

func isZero[T int64 | uint32](p *T) bool { return p != nil && *p == 0 }

// setPolicy copies the fields that are set in m to p.
func setPolicy(p *timeline.Policy, m *almanacv1.GroupPolicy) {
	if m == nil {
		return
	}
	if m.Mode != 0 {
		p.Mode = modeOf(m.Mode)
	}
	wire.Change(&p.AckDeadlineMS, m.AckDeadlineMs)
	wire.Change(&p.MaxAttempts, m.MaxAttempts)
	wire.Change(&p.MaxDeliveries, m.MaxDeliveries)
	wire.Change(&p.BackoffMS, m.BackoffMs)
	wire.Change(&p.BackoffMaxMS, m.BackoffMaxMs)
	wire.Change(&p.Window, m.Window)
	wire.Change(&p.RetryLimit, m.RetryLimit)
	wire.Change(&p.Paused, m.Paused)
	wire.Change(&p.DeadRetentionMS, m.DeadRetentionMs)
	wire.Change(&p.KeyInFlight, m.KeyInFlight)
	wire.Change(&p.MaxInFlight, m.MaxInFlight)
	wire.Change(&p.RateEvents, m.RateEvents)
	if m.RetryLimit != nil {
		p.RetryLimit, p.RetryLimitSet = p.WithDefaults().RetryLimit, *m.RetryLimit != 0
	}
}

func modeOf(m almanacv1.GroupMode) timeline.Mode { return timeline.Mode(min(uint32(m), math.MaxUint8)) }

// unlessZero omits a limit that is off, so that a client can send the policy back to a cluster
// that does not support limits yet.
func unlessZero[T uint32 | float64](limit T) *T {
	if limit == 0 {
		return nil
	}
	return &limit
}

func (s *groupsServer) groupMessage(g *catalogue.Group) *almanacv1.Group {
	p := g.Policy
	policy := &almanacv1.GroupPolicy{
		Mode:            almanacv1.GroupMode(p.Mode),
		AckDeadlineMs:   &p.AckDeadlineMS,
		MaxAttempts:     &p.MaxAttempts,
		MaxDeliveries:   &p.MaxDeliveries,
		BackoffMs:       &p.BackoffMS,
		BackoffMaxMs:    &p.BackoffMaxMS,
		Window:          &p.Window,
		RetryLimit:      new(s.groups.RetryLimit(&p)),
		Paused:          &p.Paused,
		DeadRetentionMs: &p.DeadRetentionMS,
		KeyInFlight:     unlessZero(p.KeyInFlight),
		MaxInFlight:     unlessZero(p.MaxInFlight),
		RateEvents:      unlessZero(p.RateEvents),
	}
	return &almanacv1.Group{
		Name: g.Name, GroupId: uint64(g.ID), Policy: policy, PushUrl: g.Push.URL, PushSigned: g.Push.Secret != "",
	}
}
