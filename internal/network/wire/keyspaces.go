package wire

import (
	"bytes"
	"encoding/binary"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// CreateKeyspace asks for a keyspace and its ranges.
type CreateKeyspace struct {
	Name        string
	Protocol    base.Protocol
	Replicas    int      // 0: the default target
	SplitBytes  *uint64  // nil: the default
	Cuts        [][]byte // keys where ranges start, besides the first one, in order
	IfNotExists bool
	catalogue.Domains
	History *catalogue.History // nil: the default. Only for nodes from command.HistoryLevel on
}

// AlterKeyspace changes the policy of a keyspace.
type AlterKeyspace struct {
	Name       string
	Protocol   base.Protocol // 0: no change
	Replicas   *int          // nil: no change
	SplitBytes *uint64       // nil: no change
	DomainChange
	History *catalogue.History // nil: no change. Only for nodes from command.HistoryLevel on
}

// DeleteKeyspace asks to destroy a keyspace and its ranges.
type DeleteKeyspace struct {
	Name string
}

// Check refuses keyspaces that no cluster could make.
func (x *CreateKeyspace) Check() error {
	if err := catalogue.CheckName("keyspace", x.Name); err != nil {
		return err
	}
	if len(x.Cuts) > catalogue.MaxCuts {
		return fault.New(fault.Invalid, "a keyspace can't begin with %d ranges", len(x.Cuts)+1).
			WithRemedy("ask for at most %d; they split by themselves as they grow", catalogue.MaxCuts)
	}
	for i, key := range x.Cuts {
		if len(key) == 0 || i > 0 && bytes.Compare(x.Cuts[i-1], key) >= 0 {
			return fault.New(fault.Invalid, "the keys to split at are not different, or one is empty").
				WithRemedy("name each key once")
		}
	}
	if err := checkProtocol("keyspace", x.Protocol); err != nil {
		return err
	}
	if err := CheckReplicas(x.Protocol, x.Replicas); err != nil {
		return err
	}
	return checkPolicy(x.SplitBytes, x.Domains, x.History)
}

// CheckReplicas refuses numbers of replicas that no range of a keyspace can have. 0 is the
// cluster's default.
func CheckReplicas(p base.Protocol, n int) error {
	allowed, use := slices.Contains([]int{0, 1, 3, 5}, n), "use 1, 3 or 5, or 0 for the cluster's default"
	if p == base.ProtocolChain {
		allowed, use = n >= 0 && n <= base.MaxChain, "use 1 to 9, or 0 for the cluster's default"
	}
	if !allowed {
		return fault.New(fault.Invalid, "a keyspace can't have %d replicas", n).WithRemedy("%s", use)
	}
	return nil
}

// checkProtocol refuses protocols by which no range of a topic or keyspace can replicate.
func checkProtocol(what string, p base.Protocol) error {
	if p != base.ProtocolRaft && p != base.ProtocolChain {
		return fault.New(fault.Invalid, "a %s can't replicate by protocol %d", what, p).WithRemedy("use raft or chain")
	}
	return nil
}

// Check refuses policies that no cluster could have. CheckReplicas does the same for the replicas,
// once the keyspace's protocol is known.
func (x *AlterKeyspace) Check() error {
	if x.Protocol != 0 {
		if err := checkProtocol("keyspace", x.Protocol); err != nil {
			return err
		}
	}
	return checkPolicy(x.SplitBytes, x.Of(catalogue.Domains{}), x.History)
}

func checkPolicy(split *uint64, domains catalogue.Domains, history *catalogue.History) error {
	if split != nil && *split != 0 && (*split < catalogue.MinSplitBytes || *split > catalogue.MaxSplitBytes) {
		return fault.New(fault.Invalid, "ranges can't split at %d bytes",
			*split).WithRemedy("use 8 MiB to 1 GiB, or 0 for never")
	}
	if history != nil {
		if err := history.Check(); err != nil {
			return err
		}
	}
	return domains.Check()
}

func (x *CreateKeyspace) append(b []byte) []byte {
	b = binary.AppendVarint(append(codec.AppendBytes(b, x.Name), byte(x.Protocol)), int64(x.Replicas))
	b = appendOptional(b, x.SplitBytes, appendNumber)
	b = codec.AppendList(b, x.Cuts, func(b []byte, key *[]byte) []byte { return codec.AppendBytes(b, *key) })
	return appendHistory(catalogue.AppendDomains(codec.AppendBool(b, x.IfNotExists), &x.Domains), x.History)
}

func readCreateKeyspace(d *codec.Reader) *CreateKeyspace {
	x := &CreateKeyspace{
		Name:        d.Text(),
		Protocol:    base.Protocol(d.Byte()),
		Replicas:    int(d.Varint()),
		SplitBytes:  readOptional(d, readNumber),
		Cuts:        codec.List(d, 1, func(d *codec.Reader, key *[]byte) { *key = d.Bytes() }),
		IfNotExists: d.Bool(),
	}
	catalogue.ReadDomains(d, &x.Domains)
	x.History = readHistory(d)
	return x
}

func (x *AlterKeyspace) append(b []byte) []byte {
	b = appendOptional(append(codec.AppendBytes(b, x.Name), byte(x.Protocol)), x.Replicas, appendCount)
	return appendHistory(x.DomainChange.append(appendOptional(b, x.SplitBytes, appendNumber)), x.History)
}

func readAlterKeyspace(d *codec.Reader) *AlterKeyspace {
	return &AlterKeyspace{
		Name:         d.Text(),
		Protocol:     base.Protocol(d.Byte()),
		Replicas:     readOptional(d, readCount),
		SplitBytes:   readOptional(d, readNumber),
		DomainChange: readDomainChange(d),
		History:      readHistory(d),
	}
}

// appendHistory ends a request with a history, if there is one.
func appendHistory(b []byte, h *catalogue.History) []byte {
	if h == nil {
		return b
	}
	return binary.AppendVarint(b, int64(*h))
}

func readHistory(d *codec.Reader) *catalogue.History {
	if d.Len() == 0 {
		return nil
	}
	return new(catalogue.History(d.Varint()))
}

func appendCount(b []byte, n *int) []byte { return binary.AppendVarint(b, int64(*n)) }

func readCount(d *codec.Reader, n *int) { *n = int(d.Varint()) }

func appendNumber(b []byte, n *uint64) []byte { return binary.AppendUvarint(b, *n) }

func readNumber(d *codec.Reader, n *uint64) { *n = d.Uvarint() }
