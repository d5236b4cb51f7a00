package placement

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// fits checks whether the cluster has enough nodes for a keyspace or topic with the given replica
// count and locality constraints.
func (t *owners) fits(r *request, at *wire.Place) error {
	if !t.complete(r) {
		return nil
	}
	_, err := t.view.Hosts(at.Replicas, at.Domains, t.now)
	if err == nil {
		r.respond(&wire.PlacementReply{}, nil)
	}
	return err
}

// openRestored atomically renames restored keyspaces and topics to their final names. During the
// restore they have temporary names, so that a partial restore is not mistaken for a complete one.
func (t *owners) openRestored(r *request, list []wire.Restored) error {
	all, c := t.view.Catalogue, t.view.Catalogue.Counters
	ops := []mvcc.Op{}
	for i := range list {
		o := &list[i]
		if t.view.Catalogue.Deleting(catalogue.Deletion{Keyspace: o.Keyspace, Topic: o.Topic}) {
			return fault.New(fault.NotFound, "cannot finish restoring %q, because it is being deleted",
				o.Name).WithRemedy("restore it again")
		}
		switch k, topic := all.Keyspace(o.Keyspace), all.Topic(o.Topic); {
		case k != nil && k.Name != o.Name:
			if all.Keyspaces.Get(catalogue.KeyspaceKey(o.Name)) != nil {
				return errNameTaken("keyspace", o.Name)
			}
			ops = append(ops, remove(base.PointSpan(catalogue.KeyspaceKey(k.Name))))
			named := *k
			named.Name = o.Name
			ops = append(ops, put(catalogue.KeyspaceKey(o.Name), catalogue.KeyspaceTable.Encode(&named)))
		case topic != nil && topic.Name != o.Name:
			if all.Topics.Get(catalogue.TopicKey(o.Name)) != nil {
				return errNameTaken("topic", o.Name)
			}
			ops = append(ops, remove(base.PointSpan(catalogue.TopicKey(topic.Name))))
			named := *topic
			named.Name = o.Name
			ops = append(ops, put(catalogue.TopicKey(o.Name), catalogue.TopicTable.Encode(&named)))
			// The topic had a temporary name during the restore. Remove any consumer groups that
			// were created in that time. They have no cursors, and their IDs may collide with the
			// IDs of restored groups.
			for early := range all.Groups.In(catalogue.GroupsSpan(topic.ID)) {
				if !slices.ContainsFunc(o.Groups, func(g catalogue.Group) bool { return g.Name == early.Name }) {
					ops = append(ops, remove(base.PointSpan(catalogue.GroupKey(topic.ID, early.Name))))
				}
			}
			for _, g := range o.Groups {
				g.Topic = topic.ID
				c.Group = max(c.Group, g.ID+1) // so that a future group cannot get the ID of a restored group
				ops = append(ops, put(catalogue.GroupKey(g.Topic, g.Name), catalogue.GroupTable.Encode(&g)))
			}
		case k == nil && topic == nil:
			return fault.New(fault.NotFound, "cannot finish restoring %q, because it no longer exists",
				o.Name).WithRemedy("restore it again")
		}
	}
	if len(ops) == 0 { // an earlier attempt did the renaming, or only the keyspace `default` was restored
		r.respond(&wire.PlacementReply{}, nil)
		return nil
	}
	return t.commit(r, &wire.PlacementReply{}, append(ops, putCounters(&c))...)
}

func errNameTaken(what, name string) error {
	return fault.New(fault.AlreadyExists, "%s %q already exists",
		what, name).WithRemedy("restore it from the backup under another name")
}
