package grpcapi

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// onlyIf validates a new event's guard, which is its delivery condition on keys. It returns the
// guard encoded for storage with the event.
func (s *eventValidator) onlyIf(ctx context.Context, r *almanacv1.Guard) ([]byte, *fault.Error) {
	compares, err := comparesOf(r.GetCompares(), r.GetText())
	switch n := len(compares); {
	case err != nil:
		return nil, fault.As(err)
	case n == 0:
		return nil, fault.New(fault.Invalid, "the guard must have at least one compare").
			WithRemedy("set compares or text, or omit only_if")
	case n > mvcc.MaxGuardCompares:
		return nil, fault.New(fault.TooLarge, "the guard has %d compares, but the limit is %d",
			n, mvcc.MaxGuardCompares).
			WithRemedy(
				"use fewer compares: compare a whole span of keys at once, or a single key that summarizes the others")
	}
	id, err := s.keys.Keyspace(ctx, r.GetKeyspace())
	if err != nil {
		return nil, fault.As(err)
	}
	g, in := mvcc.Guard{Keyspace: id, Compares: make([]mvcc.Compare, len(compares))}, space{s.keyResolver, id}
	for i, c := range compares {
		if g.Compares[i], err = in.compare(c); err != nil {
			return nil, fault.As(err)
		}
	}
	if err := router.ResolveCompares(ctx, s.keys, g.Compares); err != nil {
		return nil, fault.As(err)
	}
	return g.Append(nil), nil
}

// publishGrants returns the grants that a publish requires. The client needs permission to publish
// to the topic. If an event has a delivery condition (guard), the client also needs permission to
// read the keys in that condition.
func publishGrants(r *almanacv1.PublishRequest) ([]rbac.Grant, error) {
	grants := []rbac.Grant{rbac.OnTopic(rbac.Publish, r.GetTopic())}
	for _, e := range r.GetEvents() {
		if e.GetOnlyIf() == nil {
			continue
		}
		compares, err := comparesOf(e.GetOnlyIf().GetCompares(), e.GetOnlyIf().GetText())
		if err != nil {
			continue // the handler rejects this event alone, before it reads any key
		}
		needs := needsOf(e.GetOnlyIf().GetKeyspace())
		if err := needs.compares(compares); err != nil {
			return nil, err
		}
		grants = append(grants, needs.grants...)
	}
	return grants, nil
}

// storedEvents converts events to API messages, including their guards. A guard is a delivery
// condition, and contains keys and values that may be confidential. Unless the client has
// permission to read all of those keys, it receives an empty guard.
func (s *eventsServer) storedEvents(ctx context.Context, found ...timeline.Listed) ([]*almanacv1.StoredEvent, error) {
	list, names := make([]*almanacv1.StoredEvent, len(found)), make(map[base.KeyspaceID]string)
	for i := range found {
		list[i] = storedEvent(&found[i])
		if len(found[i].OnlyIf) == 0 {
			continue
		}
		g, err := mvcc.DecodeGuard(found[i].OnlyIf)
		if err != nil {
			return nil, err
		}
		if names[g.Keyspace] == "" {
			if names[g.Keyspace], err = s.nameOf(ctx, g.Keyspace); err != nil {
				return nil, err
			}
		}
		list[i].OnlyIf, list[i].Decided = &almanacv1.Guard{}, uint64(found[i].Decided)
		denied := func(need rbac.Grant) bool { return !s.authorizer.May(ctx, need) }
		if slices.ContainsFunc(readNeeds(names[g.Keyspace], g.Compares), denied) {
			// The client is not allowed to see this event's guard (delivery condition). Subtract
			// the guard's length from the event's size, so that the size does not reveal how long
			// the guard's values are.
			list[i].Size -= min(list[i].Size, uint64(len(found[i].OnlyIf)))
			continue
		}
		list[i].OnlyIf.Keyspace = names[g.Keyspace]
		for j := range g.Compares {
			list[i].OnlyIf.Compares = append(list[i].OnlyIf.Compares, compareMessage(&g.Compares[j]))
		}
	}
	return list, nil
}

// readNeeds returns the grants that a caller needs to read the keys in the given compares. The
// compares come from an event's delivery condition (guard).
func readNeeds(keyspace string, compares []mvcc.Compare) []rbac.Grant {
	needs := make([]rbac.Grant, len(compares))
	for i := range compares {
		span := base.Span{Start: keys.UserKey(compares[i].Span.Start), End: keys.UserKey(compares[i].Span.End)}
		needs[i] = rbac.OnKeys(rbac.Read, keyspace, span)
	}
	return needs
}

// authorizeMove checks that the client may reschedule an event that has a guard. A guard is a
// delivery condition on keys.
//
// Rescheduling lets the client choose when the guard is evaluated. The client therefore needs
// permission to read the guard's keys, just as the publisher did. The argument `method` is the gRPC
// method to record in the audit log.
func (s *eventValidator) authorizeMove(ctx context.Context, method, topic string, ref *events.Ref) error {
	if s.authorizer.Open() {
		return nil
	}
	found, err := s.timeline.Find(ctx, topic, ref)
	if err != nil || found == nil || len(found.OnlyIf) == 0 {
		return err
	}
	g, err := mvcc.DecodeGuard(found.OnlyIf)
	if err != nil {
		return err
	}
	keyspace, err := s.nameOf(ctx, g.Keyspace)
	if err != nil {
		return err
	}
	err = s.authorizer.Authorize(ctx, method, auth.Always(readNeeds(keyspace, g.Compares)...), nil)
	if kind := fault.KindOf(err); kind == fault.PermissionDenied || kind == fault.Unauthenticated {
		// Do not return the original error. That error names the missing permission, which would
		// reveal a key in the event's delivery condition (guard).
		return fault.New(kind, "rescheduling this event requires permission to read the keys of its guard").
			WithRemedy("ask an administrator for that permission, or publish a replacement for the event")
	}
	return err
}

// nameOf returns the name of the keyspace with the given ID. The ID comes from an event's delivery
// condition (guard). If the keyspace is deleted or not yet restored, nameOf returns a description
// such as "deleted keyspace 7".
func (s *eventValidator) nameOf(ctx context.Context, id base.KeyspaceID) (string, error) {
	if name := s.keys.KeyspaceName(id); name != "" {
		return name, nil
	}
	successors, err := s.catalogue.Successors(ctx)
	if err != nil {
		return "", err
	}
	all, err := s.catalogue.Keyspaces(ctx)
	for i := range all {
		if all[i].ID == cmp.Or(successors[id], id) {
			return all[i].Name, nil
		}
	}
	if catalogue.IsNameRef(cmp.Or(successors[id], id)) {
		return "a keyspace that is not restored yet", err
	}
	return fmt.Sprintf("deleted keyspace %d", id), err
}

func compareMessage(c *mvcc.Compare) *almanacv1.Compare {
	to := &almanacv1.Compare{
		Key:      keys.UserKey(c.Span.Start),
		Target:   almanacv1.Compare_Target(c.Target),
		Relation: almanacv1.Compare_Relation(c.Relation),
		Number:   c.Number,
		Value:    c.Value,
	}
	if !c.Span.IsPoint() {
		to.End = keys.UserKey(c.Span.End)
	}
	return to
}
