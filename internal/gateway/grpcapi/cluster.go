package grpcapi

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"strconv"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/gateway/diagnosis"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// clusterServer is the Cluster service.
type clusterServer struct {
	almanacv1.UnsafeClusterServer
	*errorEncoder
	*keyResolver
	events       Topics
	catalogue    Catalogue
	node         Node
	bootstrapper Bootstrapper
	upgrades     Upgrades
	authorizer   *auth.Authorizer
	inspector    *diagnosis.Inspector
	stopping     context.Context
	table        routeTable
}

// Init implements almanacv1.ClusterServer.
func (s *clusterServer) Init(ctx context.Context, r *almanacv1.InitRequest) (*almanacv1.InitResponse, error) {
	return initCluster(ctx, s.bootstrapper, r, s.errorEncoder)
}

// Join implements almanacv1.ClusterServer.
func (s *clusterServer) Join(ctx context.Context, r *almanacv1.JoinRequest) (*almanacv1.JoinResponse, error) {
	return joinCluster(ctx, s.bootstrapper, r, s.errorEncoder)
}

// Status implements almanacv1.ClusterServer.
func (s *clusterServer) Status(ctx context.Context, _ *almanacv1.StatusRequest) (*almanacv1.StatusResponse, error) {
	return s.inspector.Status(ctx), nil
}

// Verify implements almanacv1.ClusterServer.
func (s *clusterServer) Verify(ctx context.Context, r *almanacv1.VerifyRequest) (*almanacv1.VerifyResponse, error) {
	response, err := s.inspector.Verify(ctx, r.Id)
	if err != nil {
		return nil, s.status(err)
	}
	return response, nil
}

// Overview implements almanacv1.ClusterServer.
func (s *clusterServer) Overview(
	ctx context.Context, _ *almanacv1.OverviewRequest,
) (*almanacv1.OverviewResponse, error) {
	return s.inspector.Overview(ctx), nil
}

// Nodes implements almanacv1.ClusterServer.
func (s *clusterServer) Nodes(ctx context.Context, r *almanacv1.NodesRequest) (*almanacv1.NodesResponse, error) {
	reports, err := s.nodeReports(ctx, r.LastKnown)
	if err != nil {
		return nil, s.status(err)
	}
	resp := &almanacv1.NodesResponse{}
	for i := range reports {
		resp.Nodes = append(resp.Nodes, apimsg.Node(&reports[i]))
	}
	slices.SortFunc(resp.Nodes, func(a, b *almanacv1.Node) int { return cmp.Compare(a.NodeId, b.NodeId) })
	resp.Total = uint32(len(resp.Nodes))
	resp.Nodes = apimsg.First(itemsAfter(resp.Nodes, r.After, func(n **almanacv1.Node) uint64 { return (*n).NodeId }),
		r.Limit)
	return resp, nil
}

func (s *clusterServer) nodeReports(ctx context.Context, lastKnown bool) ([]wire.NodeReport, error) {
	if lastKnown {
		return s.lastKnownNodes(ctx), nil
	}
	reply, err := s.catalogue.CallPlacement(ctx, &wire.PlacementRequest{Reports: true})
	if err != nil {
		return nil, err
	}
	return reply.Reports, nil
}

// rangeSource supplies the records from which Ranges builds its response.
type rangeSource interface {
	keyspace(ctx context.Context, name string) (*catalogue.Keyspace, error)
	topic(ctx context.Context, name string) (catalogue.Topic, error)
	view(ctx context.Context, records base.Span, limit int64) (*view, error)
}

// currentRanges is the rangeSource that reads linearizably, and therefore needs a quorum.
type currentRanges struct{ *clusterServer }

func (s currentRanges) keyspace(ctx context.Context, name string) (*catalogue.Keyspace, error) {
	return keyspaceNamed(ctx, s.catalogue, name)
}

func (s currentRanges) topic(ctx context.Context, name string) (catalogue.Topic, error) {
	return s.events.Topic(ctx, name)
}

// Ranges implements almanacv1.ClusterServer.
func (s *clusterServer) Ranges(ctx context.Context, r *almanacv1.RangesRequest) (*almanacv1.RangesResponse, error) {
	if r.Largest > 0 || len(r.RangeIds) > 0 {
		return s.largest(ctx, r)
	}
	var source rangeSource = currentRanges{s}
	if r.LastKnown {
		source = s.lastKnownCatalogue(ctx)
	}
	records, limit := catalogue.RangesSpan(), int64(maxRangesPerPage)
	if r.Limit > 0 {
		limit = min(limit, int64(r.Limit))
	}
	var keyspace base.KeyspaceID
	if r.Keyspace != "" || r.Key != nil {
		k, err := source.keyspace(ctx, cmp.Or(r.Keyspace, "default"))
		if err != nil {
			return nil, s.status(err)
		}
		keyspace, records = k.ID, catalogue.RangesOf(keys.KeyspaceSpan(k.ID))
	}
	var wanted base.TopicID
	if r.Topic != "" {
		t, err := source.topic(ctx, r.Topic)
		if err != nil {
			return nil, s.status(err)
		}
		if wanted, records = t.ID, catalogue.RangesOf(t.Span()); keyspace != 0 {
			records = catalogue.RangesSpan()
		}
	}
	var owned []byte // if set, return only the range that contains this key
	if r.Key != nil {
		owned = keys.User(keyspace, r.Key)
		records.Start, limit = catalogue.RangesAfter(owned).Start, 1
	}
	page, err := s.pageStart(ctx, r.Page)
	if err != nil {
		return nil, s.status(err)
	}
	if len(page) > 0 {
		records.Start = slices.MaxFunc([][]byte{records.Start, catalogue.RangesAfter(page).Start}, bytes.Compare)
	}
	v, err := source.view(ctx, records, limit)
	if err != nil {
		return nil, s.status(err)
	}
	resp := &almanacv1.RangesResponse{}
	if owned == nil {
		resp.Next = v.next
	}
	all, size := keyspace == 0 && wanted == 0, 0
	for i := range v.ranges {
		d := &v.ranges[i]
		if owned != nil && !d.Span.ContainsKey(owned) {
			continue
		}
		if all || (keyspace != 0 && d.Keyspace == keyspace) || (wanted != 0 && d.Topic == wanted) {
			info := v.info(d)
			info.Start, info.End = s.visibleKey(ctx, info.Keyspace, info.Start), s.visibleKey(ctx,
				info.Keyspace, info.End)
			if r.LastKnown {
				info.State, info.TargetReplicas = unknownState, 0
			} else if owned != nil {
				if info.Why, err = s.explainPlacement(ctx, v, d); err != nil {
					return nil, s.status(err)
				}
			}
			if size += proto.Size(info); size > maxRangePageBytes {
				resp.Next = d.Span.Start
				break
			}
			resp.Ranges = append(resp.Ranges, info)
		}
	}
	resp.Next = s.pageToken(ctx, resp.Next)
	return resp, nil
}

// largest scans all ranges page by page, and returns the largest ranges that match the request.
func (s *clusterServer) largest(ctx context.Context, r *almanacv1.RangesRequest) (*almanacv1.RangesResponse, error) {
	if r.Largest > maxSortedRanges || len(r.RangeIds) > maxSortedRanges {
		return nil, s.status(fault.New(fault.Invalid,
			"the fields \"largest\" and \"range_ids\" can each select at most %d ranges",
			maxSortedRanges).WithRemedy("request fewer ranges"))
	}
	page := &almanacv1.RangesRequest{
		Keyspace: r.Keyspace, Topic: r.Topic, Key: r.Key, Page: r.Page, LastKnown: r.LastKnown,
	}
	limit, resp := cmp.Or(int(r.Largest), maxSortedRanges), &almanacv1.RangesResponse{}
	for {
		part, err := s.Ranges(ctx, page)
		if err != nil {
			return nil, err
		}
		for _, g := range part.Ranges {
			if len(r.RangeIds) == 0 || slices.Contains(r.RangeIds, g.RangeId) {
				resp.Ranges = append(resp.Ranges, g)
			}
		}
		slices.SortStableFunc(resp.Ranges, func(a, b *almanacv1.RangeInfo) int { return cmp.Compare(b.Bytes, a.Bytes) })
		resp.Ranges = resp.Ranges[:min(limit, len(resp.Ranges))]
		if page.Page = part.Next; len(page.Page) == 0 {
			return resp, nil
		}
	}
}

const (
	// maxSortedRanges is the maximum number of ranges returned when a request asks for the largest
	// ranges.
	maxSortedRanges = 1000
	// maxRangesPerPage is the maximum number of ranges in one response. A cluster may have a
	// million ranges, which would not fit into one message.
	maxRangesPerPage = 4096
	// maxRangePageBytes limits the encoded size of the ranges in one response. It is half of a
	// client's default receive limit, which leaves space for the rest of the message.
	maxRangePageBytes = apimsg.DefaultRecvLimit / 2
)

// Split implements almanacv1.ClusterServer.
func (s *clusterServer) Split(ctx context.Context, r *almanacv1.SplitRequest) (*almanacv1.SplitResponse, error) {
	key, err := s.splitKey(ctx, r)
	if err != nil {
		return nil, s.status(err)
	}
	d, err := s.catalogue.RangeAt(ctx, key)
	if err != nil {
		return nil, s.status(err)
	}
	reply, err := s.catalogue.CallPlacement(ctx,
		&wire.PlacementRequest{Split: &wire.Split{Key: key, SpanEpoch: d.SpanEpoch}})
	if err != nil {
		return nil, s.status(err)
	}
	start := r.Key
	if r.Topic != "" {
		start = strconv.AppendUint(nil, uint64(r.Partition), 10)
	}
	return &almanacv1.SplitResponse{
		RangeId: uint64(reply.Halves[0]), NewRangeId: uint64(reply.Halves[1]), Start: start,
	}, nil
}

// Merge implements almanacv1.ClusterServer.
func (s *clusterServer) Merge(ctx context.Context, r *almanacv1.MergeRequest) (*almanacv1.MergeResponse, error) {
	key, err := s.splitKey(ctx, &almanacv1.SplitRequest{Keyspace: r.Keyspace, Key: r.Key})
	if err != nil {
		return nil, s.status(err)
	}
	request := &wire.Merge{Key: key, Right: base.RangeID(r.MergedRangeId), OnlyWait: r.MergedRangeId != 0}
	if !request.OnlyWait {
		d, err := s.catalogue.RangeAt(ctx, key)
		if err != nil {
			return nil, s.status(err)
		}
		if bytes.Equal(d.Span.Start, key) {
			request.Right = d.Range
		}
	}
	reply, err := s.catalogue.CallPlacement(ctx, &wire.PlacementRequest{Merge: request})
	if err != nil {
		return nil, s.status(err)
	}
	return &almanacv1.MergeResponse{
		RangeId: uint64(reply.Halves[0]), MergedRangeId: uint64(reply.Halves[1]), Pending: reply.Pending,
	}, nil
}

// splitKey returns the key at which to split a range. The new range starts at this key. The key
// includes the keyspace or topic prefix.
func (s *clusterServer) splitKey(ctx context.Context, r *almanacv1.SplitRequest) ([]byte, error) {
	if r.Topic != "" {
		if len(r.Key) > 0 || r.Keyspace != "" {
			return nil, fault.New(fault.Invalid, "a split must not specify a topic together with a key or keyspace").
				WithRemedy("specify either a key, or a topic and a partition")
		}
		t, err := topicNamed(ctx, s.events, r.Topic)
		if err != nil {
			return nil, err
		}
		if r.Partition >= t.Partitions {
			return nil, fault.New(fault.Invalid, "topic %q has no partition %d", t.Name, r.Partition).
				WithRemedy("use a partition from 1 to %d; the first range already starts at partition 0",
					t.Partitions-1)
		}
		return keys.Partition(base.PartitionID{Topic: t.ID, Partition: base.Partition(r.Partition)}), nil
	}
	in, err := s.resolve(ctx, r.Keyspace)
	if err != nil {
		return nil, err
	}
	return keys.User(in.id, r.Key), s.limits.checkKey(r.Key)
}

// view is a snapshot of the cluster's ranges, nodes, topics and keyspaces. It is built from the
// catalogue and from the placement service's reports about the nodes.
type view struct {
	ranges  []base.RangeDescriptor // sorted by start key
	next    []byte                 // where the next page starts if more ranges may follow; else nil
	reports []wire.NodeReport
	leaders map[base.RangeID]leaderReport
	// unreachable is true for the nodes of `reports` that are not alive.
	unreachable map[base.NodeID]bool
	owners
}

// owners indexes all topics and keyspaces by ID. Each range is owned by one topic or keyspace.
type owners struct {
	topics    map[base.TopicID]catalogue.Topic
	keyspaces map[base.KeyspaceID]catalogue.Keyspace
}

// leaderReport is the latest report from the leader of a range.
type leaderReport struct {
	node      base.NodeID
	term      uint64
	bytes     uint64
	live      uint64
	old       uint64
	load      uint64
	nextDueMS int64
}

// view loads a snapshot of the cluster. It includes the ranges whose catalogue records lie in the
// span `records`, their leaders, and all topics and keyspaces. The argument `limit` is the maximum
// number of ranges; 0 means no limit.
func (s *clusterServer) view(ctx context.Context, records base.Span, limit int64) (*view, error) {
	v, err := s.viewOf(ctx, owners{}, records, limit)
	if err == nil {
		v.owners, err = s.owners(ctx)
	}
	return v, err
}

// viewOf is like view, for a caller that already has the topics and keyspaces.
func (s *clusterServer) viewOf(ctx context.Context, o owners, records base.Span, limit int64) (*view, error) {
	ranges, err := s.catalogue.Ranges(ctx, records, limit)
	if err != nil {
		return nil, err
	}
	v := newView(ranges, limit)
	if v.next != nil {
		records.End = append(catalogue.RangeKey(base.Span{End: v.next}), 0)
	}
	reply, err := s.catalogue.CallPlacement(ctx, &wire.PlacementRequest{Reports: true, Of: records})
	if err != nil {
		return nil, err
	}
	v.reports = reply.Reports
	v.unreachable = make(map[base.NodeID]bool)
	for i := range v.reports {
		v.unreachable[v.reports[i].Node.Node] = !v.reports[i].Alive
		v.addLeaders(&v.reports[i])
	}
	v.owners = o
	return v, nil
}

// newView returns a view without reports and owners. The ranges are one page of the catalogue,
// which is full if it has `limit` ranges.
func newView(ranges []base.RangeDescriptor, limit int64) *view {
	v := &view{ranges: ranges, leaders: make(map[base.RangeID]leaderReport)}
	if n := len(ranges); limit > 0 && n == int(limit) {
		v.next = ranges[n-1].Span.End
	}
	slices.SortFunc(v.ranges, func(a, b base.RangeDescriptor) int { return bytes.Compare(a.Span.Start, b.Span.Start) })
	return v
}

func (s *clusterServer) owners(ctx context.Context) (o owners, err error) {
	topics, err := s.events.Topics(ctx)
	if err != nil {
		return o, err
	}
	keyspaces, err := s.catalogue.Keyspaces(ctx)
	if err != nil {
		return o, err
	}
	return newOwners(topics, keyspaces), nil
}

func newOwners(topics []catalogue.Topic, keyspaces []catalogue.Keyspace) owners {
	o := owners{make(map[base.TopicID]catalogue.Topic), make(map[base.KeyspaceID]catalogue.Keyspace)}
	for _, t := range topics {
		o.topics[t.ID] = t
	}
	for _, k := range keyspaces {
		o.keyspaces[k.ID] = k
	}
	return o
}

func keyspaceNamed(ctx context.Context, c Catalogue, name string) (*catalogue.Keyspace, error) {
	all, err := c.Keyspaces(ctx)
	if err != nil {
		return nil, err
	}
	i := slices.IndexFunc(all, func(k catalogue.Keyspace) bool { return k.Name == name })
	if i < 0 {
		return nil, catalogue.UnknownKeyspace(name)
	}
	return &all[i], nil
}

// addLeaders records the ranges that a live node reports leading. If two nodes briefly both claim
// to lead a range, the node with the higher term wins.
func (v *view) addLeaders(r *wire.NodeReport) {
	if !r.Alive {
		return
	}
	for i := range r.Heartbeat.Replicas {
		rep := &r.Heartbeat.Replicas[i]
		if known, ok := v.leaders[rep.Range]; rep.IsLeader && (!ok || rep.Term > known.term) {
			v.leaders[rep.Range] = leaderReport{
				node:      r.Node.Node,
				term:      rep.Term,
				bytes:     rep.Bytes,
				live:      rep.Live,
				old:       rep.Old,
				load:      rep.Load,
				nextDueMS: rep.NextDueMS,
			}
		}
	}
}

// target returns how many replicas the range should have.
func (v *view) target(d *base.RangeDescriptor) uint32 {
	if d.Target > 0 {
		return uint32(d.Target)
	}
	if d.Topic != 0 {
		return targetReplicas(v.topics[d.Topic].Replicas, len(v.reports))
	}
	return targetReplicas(v.keyspaces[d.Keyspace].Replicas, len(v.reports))
}

// liveVoters counts the range's voters, without those on unreachable nodes.
func (v *view) liveVoters(d *base.RangeDescriptor) int {
	live := *d
	live.Replicas = slices.DeleteFunc(slices.Clone(d.Replicas), func(r base.ReplicaDescriptor) bool {
		return v.unreachable[r.Node]
	})
	return live.Voters()
}

func (v *view) info(d *base.RangeDescriptor) *almanacv1.RangeInfo {
	o := v.leaders[d.Range]
	info := &almanacv1.RangeInfo{
		RangeId:        uint64(d.Range),
		SpanEpoch:      d.SpanEpoch,
		ConfigEpoch:    d.ConfigEpoch,
		Protocol:       d.Protocol.String(),
		Leader:         uint64(o.node),
		Bytes:          o.bytes,
		LiveBytes:      o.live,
		OldBytes:       o.old,
		OpsPerS:        o.load,
		TargetReplicas: v.target(d),
		NextDueMs:      o.nextDueMS,
	}
	for _, r := range d.Replicas {
		switch r.Role {
		case base.RoleLearner, base.RoleIncoming, base.RoleSyncing, base.RoleOut, base.RoleOrphan:
			info.Learners = append(info.Learners, uint64(r.Node))
		default:
			info.Replicas = append(info.Replicas, uint64(r.Node))
		}
	}
	if d.Protocol != base.ProtocolChain { // the order of replicas matters only in a chain
		slices.Sort(info.Replicas)
	}
	slices.Sort(info.Learners)
	switch {
	case o.node == 0:
		info.State = "no_leader"
	case uint32(v.liveVoters(d)) < info.TargetReplicas:
		info.State = "below_target"
	default:
		info.State = "up"
	}
	if d.Topic != 0 {
		t := v.topics[d.Topic]
		info.Topic = t.Name
		info.Start, info.End = partitionBound(d.Span.Start, &t, d.Topic), partitionBound(d.Span.End, &t, d.Topic)
		return info
	}
	info.Keyspace = v.keyspaces[d.Keyspace].Name
	info.Start, info.End = keyBound(d.Span.Start, d.Keyspace), keyBound(d.Span.End, d.Keyspace)
	return info
}

// partitionBound converts the start or end key of a range to a partition number, formatted in
// decimal. It returns nil if the key lies outside the topic t.
func partitionBound(bound []byte, t *catalogue.Topic, id base.TopicID) []byte {
	p, err := keys.DecodePartition(bound)
	if err != nil || p.Topic != id || (t.Partitions > 0 && uint32(p.Partition) >= t.Partitions) {
		return nil
	}
	return strconv.AppendUint(nil, uint64(p.Partition), 10)
}

// keyBound converts the start or end key of a range to a user key. It returns nil if the key lies
// outside the keyspace ks.
func keyBound(bound []byte, ks base.KeyspaceID) []byte {
	in, key, err := keys.DecodeUser(bound)
	if err != nil || in != ks {
		return nil
	}
	return key
}
