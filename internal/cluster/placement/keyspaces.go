package placement

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// createKeyspace creates a keyspace and its ranges.
func (t *owners) createKeyspace(r *request, req *wire.CreateKeyspace) error {
	if err := req.Check(); err != nil {
		return err
	}
	all := t.view.Catalogue.Keyspaces
	if known := all.Get(catalogue.KeyspaceKey(req.Name)); known != nil {
		if t.view.Catalogue.Deleting(catalogue.Deletion{Keyspace: known.ID}) {
			return errBeingDeleted("keyspace", req.Name)
		}
		if !req.IfNotExists {
			return fault.New(fault.AlreadyExists, "keyspace %q already exists",
				req.Name).WithRemedy("use another name, or --if-not-exists")
		}
		r.respond(&wire.PlacementReply{Keyspace: known}, nil)
		return nil
	}
	if all.Len() >= catalogue.MaxKeyspaces {
		return fault.New(fault.TooLarge, "the cluster already has %d keyspaces, which is the maximum",
			all.Len()).WithRemedy("delete a keyspace, or use a key prefix in an existing keyspace instead")
	}
	if !t.complete(r) {
		return nil
	}
	history := catalogue.HistoryAuto
	wire.Change(&history, req.History)
	hosts, err := t.view.Hosts(req.Replicas, req.Domains, t.now)
	if err != nil {
		return err
	}
	c := t.view.Catalogue.Counters
	ranges := allocator.Replicating(req.Protocol, hosts.KeyspaceRanges(req.Cuts, &c))
	k := catalogue.Keyspace{
		ID:         ranges[0].Keyspace,
		Name:       req.Name,
		Protocol:   req.Protocol,
		Replicas:   req.Replicas,
		SplitBytes: t.view.Split,
		Domains:    req.Domains,
		History:    history,
	}
	wire.Change(&k.SplitBytes, req.SplitBytes)
	wire.Change(&k.QuotaBytes, req.Quota)
	return t.addOwner(r, k.Name, &wire.PlacementReply{Keyspace: &k},
		put(catalogue.KeyspaceKey(k.Name), catalogue.KeyspaceTable.Encode(&k)), ranges, &c)
}

// alterKeyspace changes the policy of a keyspace. The placement service later adjusts the
// keyspace's ranges to match the new policy.
func (t *owners) alterKeyspace(r *request, req *wire.AlterKeyspace) error {
	if err := req.Check(); err != nil {
		return err
	}
	known, err := t.userKeyspace(req.Name, "changed")
	if err != nil {
		return err
	}
	k := *known
	wire.Change(&k.Protected, req.Protected)
	if err := t.checkProtectable(k.Name, k.Protected, catalogue.Deletion{Keyspace: k.ID}); err != nil {
		return err
	}
	k.Domains = req.ApplyTo(k.Domains)
	if req.Replicas != nil {
		k.Replicas = *req.Replicas
	}
	if req.Protocol != 0 && req.Protocol != k.Protocol {
		if ready, err := t.mayChangeProtocol(r, keys.KeyspaceSpan(k.ID), k.Protocol, req.Protocol); !ready {
			return err
		}
		k.Protocol = req.Protocol
	}
	if err := wire.CheckReplicas(k.Protocol, k.Replicas); err != nil {
		return err
	}
	if k.Replicas != known.Replicas || k.Domains != known.Domains {
		if !t.complete(r) {
			return nil
		}
		if _, err := t.view.Hosts(k.Replicas, k.Domains, t.now); err != nil {
			return err
		}
	}
	if req.History != nil {
		// Wait for any GC threshold update that is in flight, because it was computed from the old
		// history policy. If it took effect after the policy change, it could drop history that the
		// new policy promises to keep.
		if t.histories.raisingIn(k.ID) {
			t.after(resubmitDelay, func() { t.submit(r) })
			return nil
		}
		k.Alter(*req.History, t.opts.Store.Timestamps().OracleTime())
	}
	wire.Change(&k.SplitBytes, req.SplitBytes)
	wire.Change(&k.QuotaBytes, req.Quota)
	return t.commit(r, &wire.PlacementReply{Keyspace: &k},
		put(catalogue.KeyspaceKey(k.Name), catalogue.KeyspaceTable.Encode(&k)))
}

// mayChangeProtocol reports whether the ranges of a topic or keyspace can change their protocol
// now. If they cannot, it either returns an error or resubmits the request after a short delay.
func (t *owners) mayChangeProtocol(r *request, owned base.Span, from, to base.Protocol) (bool, error) {
	if !t.complete(r) {
		return false, nil
	}
	err := t.view.Pass(t.now).MayChangeProtocol(catalogue.RangesOf(owned), from)
	return err == nil, err
}

// deleteKeyspace destroys a keyspace with its ranges.
func (t *owners) deleteKeyspace(r *request, name string) error {
	k, err := t.userKeyspace(name, "deleted")
	if err != nil {
		return err
	}
	if k.Protected {
		return errProtected("keyspace", name)
	}
	if k.ID == base.DefaultKeyspace {
		return t.deleteLostRanges(r, k)
	}
	t.drop(r, catalogue.Deletion{Keyspace: k.ID})
	return nil
}

// userKeyspace looks up a keyspace, and fails for the system keyspace. The argument `done` is a
// verb for the error message, such as "deleted".
func (t *owners) userKeyspace(name, done string) (*catalogue.Keyspace, error) {
	k := t.view.Catalogue.Keyspaces.Get(catalogue.KeyspaceKey(name))
	if k == nil {
		return nil, catalogue.UnknownKeyspace(name)
	}
	if k.ID == base.SystemKeyspace {
		return nil, fault.New(fault.Invalid,
			"the keyspace %q can't be %s: it holds the catalogue of the cluster's metadata",
			name, done).WithRemedy("see `almanac keyspace list`")
	}
	return k, nil
}
