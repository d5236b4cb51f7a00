package grpcapi

import (
	"context"
	"slices"
	"sync"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// groupIDs identifies a consumer group. Unlike names, IDs are never reused.
type groupIDs struct {
	topic base.TopicID
	group base.GroupID
}

func (g groupIDs) owns(id apimsg.DeliveryID) bool {
	return id.Partition.Topic == g.topic && id.Group == g.group
}

// issued reports whether there are updates, and all of them are for deliveries to the group.
func (g groupIDs) issued(updates []*almanacv1.DeliveryUpdate) bool {
	return len(updates) > 0 && !slices.ContainsFunc(updates, func(u *almanacv1.DeliveryUpdate) bool {
		id, err := apimsg.ParseDeliveryID(u.GetId())
		return err != nil || !g.owns(id)
	})
}

// knownGroups remembers the IDs of the groups that clients have joined or settled through this
// node. Extensions and acks then need no read from the catalogue, and work while it is
// unavailable. An outdated entry can only reach a deleted group.
type knownGroups struct {
	mu  sync.Mutex
	ids map[membership]groupIDs
}

// maxKnownGroups bounds the memory that the entries of deleted groups take.
const maxKnownGroups = 10_000

func (k *knownGroups) get(m membership) (groupIDs, bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	ids, ok := k.ids[m]
	return ids, ok
}

func (k *knownGroups) put(m membership, ids groupIDs) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.ids == nil || len(k.ids) >= maxKnownGroups {
		k.ids = make(map[membership]groupIDs)
	}
	k.ids[m] = ids
}

// lookUpGroup reads a group's IDs from the catalogue, and remembers them.
func (s *eventsServer) lookUpGroup(ctx context.Context, m membership) (groupIDs, error) {
	topic, err := topicNamed(ctx, s.events, m.topic)
	if err != nil {
		return groupIDs{}, err
	}
	groups, err := s.groups.List(ctx, m.topic)
	if err != nil {
		return groupIDs{}, err
	}
	i := slices.IndexFunc(groups, func(g catalogue.Group) bool { return g.Name == m.group && !g.Deleted })
	if i < 0 {
		return groupIDs{}, fault.New(fault.NotFound, "topic %q has no group %q", m.topic, m.group)
	}
	ids := groupIDs{topic.ID, groups[i].ID}
	s.receivers.known.put(m, ids)
	return ids, nil
}
