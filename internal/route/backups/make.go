package backups

import (
	"context"
	"fmt"

	"github.com/almanacdb/almanac/internal/machine/catalogue"
	"github.com/almanacdb/almanac/internal/machine/command"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/words/base"
	"github.com/almanacdb/almanac/internal/words/fault"
	"github.com/almanacdb/almanac/internal/words/keys"
)

// Make makes an empty keyspace or topic for a target, and gives that its id. What an interrupted restore has left there goes, unless this one
// resumes it.
func (b *Backups) Make(ctx context.Context, t *Target, resumes bool) (err error) {
	if err = b.Check(ctx, t, resumes); err != nil || t.ID != 0 {
		return err
	}
	if t.Restore.Name, err = b.opts.Router.FreshTimestamp(ctx); err != nil {
		return err
	}
	was := t.Owner.place()
	is, err := b.makeAt(ctx, t, was)
	if fault.KindOf(err) == fault.Invalid { // perhaps this cluster has too few nodes
		if other, failure := b.makeAt(ctx, t, place{}); failure == nil {
			is, err = other, nil
		}
	}
	if err == nil {
		err = b.opts.Router.SplitAt(ctx, t.cuts())
	}
	if err != nil {
		return err
	}
	if is != was {
		t.Note = fmt.Sprintf("%s %q had %v, for which this cluster lacks nodes, so it has %v", t.Owner.what(), t.Name, was, is)
	}
	return b.load(ctx, t, t.span(), &command.Load{Begins: true, Resumes: resumes})
}

// place says where the ranges of an owner are. The zero place is the default of a cluster.
type place struct {
	replicas int
	catalogue.Domains
}

func (o *Owner) place() place {
	if o.Topic != nil {
		return place{o.Topic.Replicas, o.Topic.Domains}
	}
	return place{o.Keyspace.Replicas, o.Keyspace.Domains}
}

func (p place) String() string {
	text := "the default number of replicas"
	if p.replicas > 0 {
		text = fmt.Sprintf("%d replicas", p.replicas)
	}
	if p.In != "" {
		text += " in " + p.In
	}
	if p.LeadersIn != "" {
		text += " with leaders in " + p.LeadersIn
	}
	return text
}

// makeAt makes the keyspace or topic of a target at a place, and returns where it is if an interrupted restore has made it.
func (b *Backups) makeAt(ctx context.Context, t *Target, at place) (place, error) {
	if t.Owner.Topic != nil {
		topic, err := b.makeTopic(ctx, t, at)
		if err != nil {
			return at, err
		}
		t.ID = uint64(topic.ID)
		return (&Owner{Topic: topic}).place(), nil
	}
	k, err := b.makeKeyspace(ctx, t, at)
	if err != nil {
		return at, err
	}
	t.ID = uint64(k.ID)
	return (&Owner{Keyspace: k}).place(), nil
}

func (b *Backups) makeKeyspace(ctx context.Context, t *Target, at place) (*catalogue.Keyspace, error) {
	k := t.Owner.Keyspace
	if isDefault(k, t.Name) { // the first Load looks again whether it is empty
		policy := &wire.AlterKeyspace{
			Name: k.Name, Protocol: k.Protocol, Replicas: &at.replicas, SplitBytes: &k.SplitBytes,
			DomainChange: wire.DomainChange{In: &at.In, LeadersIn: &at.LeadersIn}, History: &k.History,
		}
		reply, err := b.opts.Router.AskPlacement(ctx, &wire.PlacementRequest{AlterKeyspace: policy})
		if err != nil {
			return nil, err
		}
		return reply.Keyspace, nil
	}
	ask := &wire.CreateKeyspace{Name: t.Name + whileRestored, Protocol: k.Protocol, Replicas: at.replicas, SplitBytes: &k.SplitBytes, IfNotExists: true, Domains: at.Domains, History: &k.History}
	every := 1 + (len(t.Parts)-1)/(catalogue.MaxCuts+1) // if there are too many for one request, splits make those in between
	for i := every; i < len(t.Parts); i += every {
		ask.Cuts = append(ask.Cuts, t.Parts[i].Start)
	}
	if err := ask.Check(); err != nil {
		return nil, err
	}
	reply, err := b.opts.Router.AskPlacement(ctx, &wire.PlacementRequest{CreateKeyspace: ask})
	if err != nil {
		return nil, err
	}
	return reply.Keyspace, nil
}

func (b *Backups) makeTopic(ctx context.Context, to *Target, at place) (*catalogue.Topic, error) {
	t := to.Owner.Topic
	ask := wire.CreateTopic{Name: to.Name + whileRestored, Partitions: t.Partitions, Protocol: t.Protocol, Replicas: at.replicas, IfNotExists: true, Domains: at.Domains, Limits: t.Limits}
	ask.Limits.Version = 0
	reply, err := b.opts.Events.CreateTopic(ctx, ask)
	if err != nil {
		return nil, err
	}
	if reply.Topic.Partitions != t.Partitions {
		return nil, fault.New(fault.AlreadyExists, "an earlier restore of topic %q was interrupted, and had %d partitions, not %d", to.Name, reply.Topic.Partitions, t.Partitions).
			WithRemedy("delete what it left: almanac topic delete '%s'", ask.Name)
	}
	return reply.Topic, nil
}

// cuts returns the logical keys at which ranges of a target began in the backup, but for the first one.
func (t *Target) cuts() (list [][]byte) {
	for i := 1; i < len(t.Parts); i++ {
		key := keys.User(base.KeyspaceID(t.ID), t.Parts[i].Start)
		if t.Owner.Topic != nil {
			key = keys.Partition(base.PartitionID{Topic: base.TopicID(t.ID), Partition: t.Parts[i].From})
		}
		list = append(list, key)
	}
	return list
}
