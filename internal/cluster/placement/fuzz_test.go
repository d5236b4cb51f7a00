package placement

import (
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// script is the bytes from which a fuzz target takes its decisions.
type script []byte

// n returns a number from 0 to below-1; 0 at the end of the script.
func (s *script) n(below int) int {
	if len(*s) == 0 {
		return 0
	}
	b := (*s)[0]
	*s = (*s)[1:]
	return int(b) % below
}

func (s *script) name() string { return []string{"t", "u", "default", "system", "", "a/b"}[s.n(6)] }

func (s *script) id() uint64 { return uint64(s.n(8)) }

// key returns a key where ranges start or may be split, in present, past and future keyspaces and
// topics.
func (s *script) key() []byte {
	switch s.n(8) {
	case 0:
		return keys.User(base.KeyspaceID(s.id()), []byte{byte(s.n(256))}[:s.n(2)])
	case 1:
		return []byte{byte(s.n(256)), byte(s.n(256))}[:s.n(3)]
	}
	return keys.Partition(base.PartitionID{Topic: base.TopicID(1 + s.n(4)/3), Partition: base.Partition(s.n(5))})
}

// optional returns one of a few numbers, or nothing.
func optional[T int | int64 | uint64](s *script) *T {
	if s.n(2) == 0 {
		return nil
	}
	return new(T(s.n(5)) - 1)
}

// requests has a maker for each kind of request to placement.
var requests = []func(s *script) *wire.PlacementRequest{
	func(s *script) *wire.PlacementRequest {
		return &wire.PlacementRequest{
			CreateTopic: &wire.CreateTopic{
				Name: s.name(), Partitions: uint32(s.n(6)), Protocol: base.Protocol(s.n(4)), Replicas: s.n(3),
				IfNotExists: s.n(2) > 0,
			},
		}
	},
	func(s *script) *wire.PlacementRequest {
		return &wire.PlacementRequest{AlterTopic: &wire.AlterTopic{Name: s.name(), Protocol: base.Protocol(s.n(4)),
			Replicas:     optional[int](s),
			LimitsChange: wire.LimitsChange{MaxEventBytes: optional[uint64](s), RetentionMS: optional[int64](s)}}}
	},
	func(s *script) *wire.PlacementRequest {
		return &wire.PlacementRequest{
			TopicReady: &catalogue.Topic{
				ID: base.TopicID(s.id()), Name: s.name(), Limits: base.TopicPolicy{Version: s.id()},
			},
		}
	},
	func(s *script) *wire.PlacementRequest {
		return &wire.PlacementRequest{DeleteTopic: &wire.DeleteTopic{Name: s.name()}}
	},
	func(s *script) *wire.PlacementRequest {
		return &wire.PlacementRequest{
			CreateGroup: &wire.CreateGroup{Topic: base.TopicID(s.id()), TopicName: s.name(), Name: s.name()},
		}
	},
	func(s *script) *wire.PlacementRequest {
		return &wire.PlacementRequest{SetGroup: &catalogue.Group{ID: base.GroupID(s.id()), Topic: base.TopicID(s.id()),
			Name:   s.name(),
			Policy: timeline.Policy{Version: s.id()}, Ready: s.n(2) > 0, Deleted: s.n(2) > 0}}
	},
	func(s *script) *wire.PlacementRequest {
		return &wire.PlacementRequest{
			Register: &base.NodeDescriptor{
				Node: base.NodeID(s.id()), Peer: s.name(), Address: s.name(), Instance: base.InstanceID(s.n(3)),
			},
		}
	},
	func(s *script) *wire.PlacementRequest {
		return &wire.PlacementRequest{Split: &wire.Split{Key: s.key(), SpanEpoch: uint64(s.n(4))}}
	},
	func(s *script) *wire.PlacementRequest {
		return &wire.PlacementRequest{
			CreateKeyspace: &wire.CreateKeyspace{
				Name: s.name(), Protocol: base.Protocol(s.n(4)), Replicas: s.n(3), SplitBytes: optional[uint64](s),
				IfNotExists: s.n(2) > 0,
			},
		}
	},
	func(s *script) *wire.PlacementRequest {
		return &wire.PlacementRequest{
			AlterKeyspace: &wire.AlterKeyspace{
				Name: s.name(), Protocol: base.Protocol(s.n(4)), Replicas: optional[int](s),
				SplitBytes: optional[uint64](s),
			},
		}
	},
	func(s *script) *wire.PlacementRequest {
		return &wire.PlacementRequest{DeleteKeyspace: &wire.DeleteKeyspace{Name: s.name()}}
	},
	func(s *script) *wire.PlacementRequest {
		return &wire.PlacementRequest{NodeOrder: &wire.NodeOrder{Node: base.NodeID(s.n(5)), Do: wire.NodeVerb(s.n(6))}}
	},
	func(s *script) *wire.PlacementRequest {
		return &wire.PlacementRequest{
			Move: &catalogue.Move{
				Range: base.RangeID(s.id()), From: base.NodeID(s.n(4)), To: base.NodeID(s.n(4)),
				Position: uint8(s.n(3)),
			},
		}
	},
	func(s *script) *wire.PlacementRequest {
		return &wire.PlacementRequest{CancelMove: base.RangeID(1 + s.id())}
	},
	func(*script) *wire.PlacementRequest { return &wire.PlacementRequest{Operators: true} },
	func(*script) *wire.PlacementRequest { return &wire.PlacementRequest{Settings: true} },
	func(s *script) *wire.PlacementRequest {
		set := [][2]string{
			{"balance", "off"}, {"balance", "on"}, {"down-after", "10s"}, {"split-size", "8"}, {"moves-per-node", "0"},
			{"x", ""},
		}[s.n(6)]
		return &wire.PlacementRequest{Set: &catalogue.Setting{Name: set[0], Value: set[1]}}
	},
	func(s *script) *wire.PlacementRequest { return &wire.PlacementRequest{Reports: true, Of: s.records()} },
	func(s *script) *wire.PlacementRequest { return &wire.PlacementRequest{Survey: true, Of: s.records()} },
	func(s *script) *wire.PlacementRequest { return &wire.PlacementRequest{Chains: true, Of: s.records()} },
	func(s *script) *wire.PlacementRequest { return &wire.PlacementRequest{Chain: base.RangeID(1 + s.id())} },
	func(s *script) *wire.PlacementRequest {
		o := &allocator.ChainOrder{
			Range: base.RangeID(s.id()), Do: allocator.ChainVerb(s.n(7)), At: uint8(s.n(4)), AcceptDataLoss: s.n(2) > 0,
			DryRun: s.n(2) > 0,
		}
		for range s.n(4) {
			o.Nodes = append(o.Nodes, base.NodeID(s.n(4)))
		}
		return &wire.PlacementRequest{ChainOrder: o}
	},
	func(*script) *wire.PlacementRequest { return &wire.PlacementRequest{Problems: true} },
	func(s *script) *wire.PlacementRequest {
		return &wire.PlacementRequest{
			ChangeAccess: &wire.ChangeAccess{
				Rules:  rbac.Rules{On: s.n(2) > 0, Changes: s.id()},
				Delete: [][]byte{catalogue.UserKey(s.name()), s.key()}[:s.n(3)],
			},
		}
	},
}

// records returns a span of records, which may be upside down.
func (s *script) records() base.Span {
	if s.n(2) == 0 {
		return catalogue.RangesSpan()
	}
	return base.Span{Start: s.key(), End: s.key()}
}

// Routers retry requests, possibly long after the objects involved have changed, and possibly at a
// new placement leader. No request may crash placement: each must get a response or an error.
func FuzzRequests(f *testing.F) {
	for seed := range uint64(12) {
		rng := rand.New(rand.NewPCG(seed, 1))
		bytes := make([]byte, 1500)
		for i := range bytes {
			bytes[i] = byte(rng.Uint32())
		}
		f.Add(bytes)
	}
	f.Fuzz(func(t *testing.T, bytes []byte) {
		synctest.Test(t, func(t *testing.T) { sendRequests(t, bytes) })
	})
}

// sendRequests sends the requests that a script selects, and checks that each gets a response.
func sendRequests(t *testing.T, s script) {
	p := lead(t)
	report := reports(t, p)
	if _, err := p.do(&wire.PlacementRequest{CreateTopic: &wire.CreateTopic{Name: "t",
		Partitions: 4}}); err != nil {
		t.Fatal(err)
	}
	report()
	var asked []*wire.PlacementRequest
	var answers []func() (*wire.PlacementReply, error)
	for len(s) > 0 && len(asked) < 200 {
		req := requests[s.n(len(requests))](&s)
		if s.n(3) == 0 {
			req = &wire.PlacementRequest{Split: &wire.Split{Key: s.key(), SpanEpoch: uint64(s.n(4))}}
		}
		if n := len(asked); n > 0 && s.n(3) == 0 {
			req = asked[s.n(n)] // once more, and late
		}
		asked = append(asked, req)
		answers = append(answers, p.doFor(300*time.Millisecond, req))
		if s.n(4) == 0 {
			_, _ = answers[len(answers)-1]()
			answers = answers[:len(answers)-1]
		}
		report()
	}
	for _, answer := range answers {
		if _, err := answer(); err != nil && (fault.KindOf(err) == 0 || fault.As(err).Text == "") {
			t.Errorf("a request failed without a reason: %v", err)
		}
	}
	if _, err := p.do(&wire.PlacementRequest{Reports: true}); err != nil {
		t.Errorf("afterwards placement answers nothing: %v", err)
	}
}
