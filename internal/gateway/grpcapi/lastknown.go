package grpcapi

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// unknownState is the state of a last known node or range.
const unknownState = "unknown"

// lastKnownTimeout limits each wait for other nodes, many of which are probably down.
const lastKnownTimeout = 3 * time.Second

// withLastKnownTimeout returns the context for one such wait. A request waits at most twice, and
// still has time to respond before the caller's deadline.
func withLastKnownTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	timeout := lastKnownTimeout
	if at, ok := ctx.Deadline(); ok {
		timeout = min(timeout, time.Until(at)/2)
	}
	return context.WithTimeout(ctx, timeout)
}

// staleRecords reads catalogue records from any one replica of the system range. A limit of 0 means
// no limit.
func staleRecords[T any](
	ctx context.Context, k Keys, table *catalogue.Table[T], span base.Span, limit int64,
) ([]T, error) {
	reply, err := k.Read(ctx, wire.ReadRequest{
		Local: true, Reads: []wire.Read{{Span: span, Options: mvcc.RangeOptions{Limit: limit}}},
	})
	if err != nil {
		return nil, err
	}
	return mvcc.DecodeValues(reply.Results[0].KVs, table.Decode)
}

// lastKnownNodes lists the nodes without the help of a quorum, and probes which of them respond.
func (s *clusterServer) lastKnownNodes(ctx context.Context) []wire.NodeReport {
	reading, cancel := withLastKnownTimeout(ctx)
	defer cancel()
	nodes, err := staleRecords(reading, s.keys, &catalogue.NodeTable, catalogue.NodesSpan(), 0)
	if err != nil { // this node's own list has no localities, and can contain removed nodes
		for _, n := range s.node.Status().Nodes {
			nodes = append(nodes, catalogue.Node{NodeDescriptor: n})
		}
	}
	probing, cancel := withLastKnownTimeout(ctx)
	defer cancel()
	reports := make([]wire.NodeReport, len(nodes))
	var probes sync.WaitGroup
	for i, n := range nodes {
		probes.Go(func() {
			_, err := s.node.Problems(probing, n.Node)
			reports[i] = wire.NodeReport{
				Node: n.NodeDescriptor, Locality: n.Locality, Alive: err == nil,
				Status: allocator.Status{State: unknownState},
			}
		})
	}
	probes.Wait()
	return reports
}

// lastKnownRanges is the rangeSource that needs no quorum.
type lastKnownRanges struct {
	server    *clusterServer
	keyspaces []catalogue.Keyspace
	topics    []catalogue.Topic
	err       error // set if no replica of the system range has responded
}

// lastKnownCatalogue reads the keyspaces and topics, and returns a source of their ranges.
func (s *clusterServer) lastKnownCatalogue(ctx context.Context) *lastKnownRanges {
	ctx, cancel := withLastKnownTimeout(ctx)
	defer cancel()
	l := &lastKnownRanges{server: s}
	l.keyspaces, l.err = staleRecords(ctx, s.keys, &catalogue.KeyspaceTable, catalogue.KeyspacesSpan(), 0)
	if l.err == nil {
		l.topics, l.err = staleRecords(ctx, s.keys, &catalogue.TopicTable, catalogue.TopicsSpan(), 0)
	}
	return l
}

func (l *lastKnownRanges) keyspace(_ context.Context, name string) (*catalogue.Keyspace, error) {
	if i := slices.IndexFunc(l.keyspaces, func(k catalogue.Keyspace) bool { return k.Name == name }); i >= 0 {
		return &l.keyspaces[i], nil
	}
	return nil, l.missing(catalogue.UnknownKeyspace(name))
}

func (l *lastKnownRanges) topic(_ context.Context, name string) (catalogue.Topic, error) {
	if i := slices.IndexFunc(l.topics, func(t catalogue.Topic) bool { return t.Name == name }); i >= 0 {
		return l.topics[i], nil
	}
	return catalogue.Topic{}, l.missing(catalogue.UnknownTopic(name))
}

// missing returns the error for a name that is not in the list.
func (l *lastKnownRanges) missing(unknown error) error {
	if l.err == nil {
		return unknown
	}
	return fault.Wrap(fault.Deadline, l.err, "no replica of the system range responds").
		WithRemedy("list the ranges without a keyspace, topic or key to see the nodes of the system range")
}

func (l *lastKnownRanges) view(ctx context.Context, records base.Span, limit int64) (*view, error) {
	if l.err != nil { // every node remembers the system range, whose nodes must return first
		v := newView([]base.RangeDescriptor{l.server.node.Status().System}, 0)
		v.owners = newOwners(nil, []catalogue.Keyspace{{ID: base.SystemKeyspace, Name: "system"}})
		return v, nil
	}
	ranges, err := staleRecords(ctx, l.server.keys, &catalogue.RangeTable, records, limit)
	if err != nil {
		return nil, err
	}
	v := newView(ranges, limit)
	v.owners = newOwners(l.topics, l.keyspaces)
	return v, nil
}
