package placement

import (
	"cmp"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// createTopic creates a topic and its ranges.
func (t *owners) createTopic(r *request, req *wire.CreateTopic) error {
	if err := req.Check(); err != nil {
		return err
	}
	if known := t.view.Catalogue.Topics.Get(catalogue.TopicKey(req.Name)); known != nil {
		if t.view.Catalogue.Deleting(catalogue.Deletion{Topic: known.ID}) {
			return errBeingDeleted("topic", req.Name)
		}
		if !req.IfNotExists {
			return fault.New(fault.AlreadyExists, "topic %q already exists", req.Name).
				WithRemedy("use another name, or --if-not-exists")
		}
		r.respond(&wire.PlacementReply{Topic: known}, nil)
		return nil
	}
	if !t.complete(r) {
		return nil
	}
	hosts, err := t.view.Hosts(req.Replicas, req.Domains, t.now)
	if err != nil {
		return err
	}
	c := t.view.Catalogue.Counters
	topic := catalogue.Topic{ID: c.Topic, Name: req.Name, Partitions: req.Partitions, Replicas: req.Replicas,
		Protocol: cmp.Or(req.Protocol, base.ProtocolRaft), Domains: req.Domains}
	if topic.Limit(req.Limits); topic.Limits.Version > 0 {
		topic.Known = catalogue.LimitsUnknown
	}
	c.Topic++
	ranges := allocator.Replicating(topic.Protocol, hosts.Ranges(&topic, &c))
	return t.addOwner(r, topic.Name, &wire.PlacementReply{Topic: &topic},
		put(catalogue.TopicKey(topic.Name), catalogue.TopicTable.Encode(&topic)), ranges, &c)
}

// alterTopic changes the policy of a topic. The allocator adjusts the topic's ranges to the new
// policy later, in its regular planning passes.
func (t *owners) alterTopic(r *request, req *wire.AlterTopic) error {
	if err := req.Check(); err != nil {
		return err
	}
	known := t.view.Catalogue.Topics.Get(catalogue.TopicKey(req.Name))
	if known == nil {
		return catalogue.UnknownTopic(req.Name)
	}
	topic := *known
	wire.Change(&topic.Protected, req.Protected)
	if err := t.checkProtectable(topic.Name, topic.Protected, catalogue.Deletion{Topic: topic.ID}); err != nil {
		return err
	}
	topic.Domains = req.ApplyTo(topic.Domains)
	if err := topic.Check(); err != nil {
		return err
	}
	if req.Replicas != nil {
		topic.Replicas = *req.Replicas
	}
	if err := wire.CheckTopicReplicas(cmp.Or(req.Protocol, topic.Protocol), topic.Replicas); err != nil {
		return err
	}
	limits := req.ApplyToLimits(topic.Limits)
	if err := catalogue.CheckLimits(&limits); err != nil {
		return err
	}
	// The ranges of a topic with default limits store no policy, and so not its number of
	// partitions. A request that changes nothing asks for them to get one.
	if topic.Limit(limits); topic.Limits.Version == 0 && *req == (wire.AlterTopic{Name: req.Name}) {
		topic.Limits.Version, topic.Known = 1, catalogue.LimitsOutdated
	}
	if req.Protocol != 0 && req.Protocol != topic.Protocol {
		if ready, err := t.mayChangeProtocol(r, topic.Span(), topic.Protocol, req.Protocol); !ready {
			return err
		}
		topic.Protocol = req.Protocol
	}
	if topic.Replicas != known.Replicas || topic.Domains != known.Domains {
		if !t.complete(r) {
			return nil
		}
		if _, err := t.view.Hosts(topic.Replicas, topic.Domains, t.now); err != nil {
			return err
		}
	}
	return t.commit(r, &wire.PlacementReply{Topic: &topic},
		put(catalogue.TopicKey(topic.Name), catalogue.TopicTable.Encode(&topic)))
}

// topicReady records in the catalogue that all ranges of a topic have applied the topic's limits.
// It records nothing if the limits have changed again in the meantime.
func (t *owners) topicReady(r *request, ready *catalogue.Topic) error {
	known := t.view.Catalogue.Topics.Get(catalogue.TopicKey(ready.Name))
	if known == nil || known.ID != ready.ID {
		return catalogue.UnknownTopic(ready.Name)
	}
	topic := *known
	if topic.Known == catalogue.LimitsKnown || topic.Limits.Version != ready.Limits.Version {
		r.respond(&wire.PlacementReply{Topic: &topic}, nil)
		return nil
	}
	topic.Known = catalogue.LimitsKnown
	return t.commit(r, &wire.PlacementReply{Topic: &topic},
		put(catalogue.TopicKey(topic.Name), catalogue.TopicTable.Encode(&topic)))
}

// complete reports whether the placement service has learned which nodes are alive. If it has not,
// the request r is resubmitted after a short delay.
func (t *term) complete(r *request) bool {
	if t.view.Complete(t.now) {
		return true
	}
	t.after(20*time.Millisecond, func() { t.submit(r) })
	return false
}

// deleteTopic destroys a topic with its groups and its ranges.
func (t *owners) deleteTopic(r *request, name string) error {
	topic := t.view.Catalogue.Topics.Get(catalogue.TopicKey(name))
	if topic == nil {
		return catalogue.UnknownTopic(name)
	}
	if topic.Protected {
		return errProtected("topic", name)
	}
	t.drop(r, catalogue.Deletion{Topic: topic.ID})
	return nil
}
