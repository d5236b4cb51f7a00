package wire

import (
	"bytes"
	"math"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// CreateKeyspace asks the placement service to create a keyspace and its ranges.
type CreateKeyspace struct {
	Name        string
	Protocol    base.Protocol
	Replicas    int      // replication factor; 0 means the default
	SplitBytes  *uint64  // nil means the default
	Cuts        [][]byte // the keys at which to pre-split the keyspace, sorted
	IfNotExists bool
	catalogue.Domains
	History *catalogue.History // nil means the default
	Quota   *uint64            // see catalogue.Keyspace.QuotaBytes
}

// AlterKeyspace changes the policy of a keyspace.
type AlterKeyspace struct {
	Name       string
	Protocol   base.Protocol // 0 means no change
	Replicas   *int          // nil means no change
	SplitBytes *uint64       // nil means no change
	DomainChange
	History   *catalogue.History // nil means no change
	Quota     *uint64            // see catalogue.Keyspace.QuotaBytes
	Protected *bool              // nil means no change
}

// DeleteKeyspace asks the placement service to delete a keyspace and its ranges.
type DeleteKeyspace struct {
	Name string
}

// Check runs the validations that need no knowledge of the cluster's state.
func (x *CreateKeyspace) Check() error {
	if err := catalogue.CheckName("keyspace", x.Name); err != nil {
		return err
	}
	if len(x.Cuts) > catalogue.MaxCuts {
		return fault.New(fault.Invalid, "too many initial ranges for a keyspace (%d)", len(x.Cuts)+1).
			WithRemedy("request at most %d ranges; ranges split automatically as they grow", catalogue.MaxCuts+1)
	}
	for i, key := range x.Cuts {
		if len(key) == 0 || i > 0 && bytes.Compare(x.Cuts[i-1], key) >= 0 {
			return fault.New(fault.Invalid, "the split keys must be distinct and must not be empty").
				WithRemedy("specify each split key once, and omit empty keys")
		}
	}
	if err := checkProtocol("keyspace", x.Protocol); err != nil {
		return err
	}
	if err := CheckReplicas(x.Protocol, x.Replicas); err != nil {
		return err
	}
	return checkPolicy(x.SplitBytes, x.Quota, x.Domains, x.History)
}

// CheckReplicas returns an error if n is not a valid replication factor for a keyspace with
// protocol p. 0 means the cluster's default.
func CheckReplicas(p base.Protocol, n int) error {
	allowed, use := slices.Contains([]int{0, 1, 3, 5}, n), "use 1, 3 or 5, or 0 for the cluster's default"
	if p == base.ProtocolChain {
		allowed, use = n >= 0 && n <= base.MaxChain, "use 1 to 9, or 0 for the cluster's default"
	}
	if !allowed {
		return fault.New(fault.Invalid, "%d is not a valid number of replicas for a keyspace", n).WithRemedy("%s", use)
	}
	return nil
}

// checkProtocol returns an error unless p is a replication protocol that a topic or keyspace can
// use.
func checkProtocol(what string, p base.Protocol) error {
	if p != base.ProtocolRaft && p != base.ProtocolChain {
		return fault.New(fault.Invalid, "a %s cannot use the unknown replication protocol %d",
			what, p).WithRemedy("use raft or chain")
	}
	return nil
}

// Check validates all fields except Replicas, whose valid values depend on the keyspace's protocol.
// Call CheckReplicas once the protocol is known.
func (x *AlterKeyspace) Check() error {
	if x.Protocol != 0 {
		if err := checkProtocol("keyspace", x.Protocol); err != nil {
			return err
		}
	}
	return checkPolicy(x.SplitBytes, x.Quota, x.ApplyTo(catalogue.Domains{}), x.History)
}

func checkPolicy(split, quota *uint64, domains catalogue.Domains, history *catalogue.History) error {
	if quota != nil && *quota > math.MaxInt64 { // such as a negative number that was converted
		return fault.New(fault.Invalid, "the quota of %d bytes is out of range", *quota).
			WithRemedy("use 0 for no limit")
	}
	if split != nil && *split != 0 && (*split < catalogue.MinSplitBytes || *split > catalogue.MaxSplitBytes) {
		return fault.New(fault.Invalid, "the split size of %d bytes is out of range",
			*split).WithRemedy("use 8 MiB to 1 GiB, or 0 to disable automatic splits")
	}
	if history != nil {
		if err := history.Check(); err != nil {
			return err
		}
	}
	return domains.Check()
}
