package placement

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// fits says whether the cluster has the nodes for a keyspace or topic at some place.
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

// openRestored gives restored keyspaces and topics their names, in one write. Until then they have
// names that say what they are, so nobody takes half of one for the whole.
func (t *owners) openRestored(r *request, list []wire.Restored) error {
	all, c := t.view.Catalogue, t.view.Catalogue.Counters
	ops := []mvcc.Op{}
	for i := range list {
		o := &list[i]
		if t.view.Catalogue.Deleting(catalogue.Deletion{Keyspace: o.Keyspace, Topic: o.Topic}) {
			return fault.New(fault.NotFound, "what was restored for %q is being deleted",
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
			// A group that was created under the interim name has no cursors, and may have a
			// restored group's id.
			for early := range all.Groups.In(catalogue.GroupsSpan(topic.ID)) {
				if !slices.ContainsFunc(o.Groups, func(g catalogue.Group) bool { return g.Name == early.Name }) {
					ops = append(ops, remove(base.PointSpan(catalogue.GroupKey(topic.ID, early.Name))))
				}
			}
			for _, g := range o.Groups {
				g.Topic = topic.ID
				c.Group = max(c.Group, g.ID+1) // which is unique only within its topic
				ops = append(ops, put(catalogue.GroupKey(g.Topic, g.Name), catalogue.GroupTable.Encode(&g)))
			}
		case k == nil && topic == nil:
			return fault.New(fault.NotFound, "what was restored for %q is not there any more",
				o.Name).WithRemedy("restore it again")
		}
	}
	if len(ops) == 0 { // an earlier try did it, or the default keyspace has its name already
		r.respond(&wire.PlacementReply{}, nil)
		return nil
	}
	return t.commit(r, &wire.PlacementReply{}, append(ops, putCounters(&c))...)
}

func errNameTaken(what, name string) error {
	return fault.New(fault.AlreadyExists, "%s %q exists already",
		what, name).WithRemedy("restore the one in the backup under another name")
}
