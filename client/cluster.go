package client

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/transport"
)

// Cluster administers the cluster and reports its state. Its methods use the protobuf messages of
// the API.
type Cluster struct {
	c         *Client
	lastKnown bool
}

// LastKnown returns a Cluster whose methods Nodes, Ranges and RangeOf need no quorum. They return
// the responding node's last known state, which may be stale. Nodes and ranges then have the state
// "unknown", and no leaders, counts or sizes. A node is alive if the responding node can reach it.
func (k *Cluster) LastKnown() *Cluster { return &Cluster{c: k.c, lastKnown: true} }

// Init bootstraps a new cluster. The node at the current endpoint becomes its first node.
func (k *Cluster) Init(ctx context.Context) (*almanacv1.InitResponse, error) {
	return k.InitExpecting(ctx, 0)
}

// InitExpecting is like Init, but fails unless the cluster would have exactly the given number of
// nodes. Nodes that find each other by DNS require it.
func (k *Cluster) InitExpecting(ctx context.Context, nodes uint32) (*almanacv1.InitResponse, error) {
	request, response := &almanacv1.InitRequest{Expect: nodes}, new(almanacv1.InitResponse)
	return response, k.c.pool.CallCurrentNode(ctx, almanacv1.Cluster_Init_FullMethodName, request, response)
}

// Join makes the node at the client's current endpoint join an existing cluster. That node must not
// belong to a cluster yet. The argument `peers` lists peer addresses of cluster members. The node
// joins through the first member that responds.
func (k *Cluster) Join(ctx context.Context, peers []string) (*almanacv1.JoinResponse, error) {
	response := new(almanacv1.JoinResponse)
	return response, k.c.pool.CallCurrentNode(ctx, almanacv1.Cluster_Join_FullMethodName,
		&almanacv1.JoinRequest{Peers: peers}, response)
}

// Status returns the state of the cluster and of the responding node.
func (k *Cluster) Status(ctx context.Context) (*almanacv1.StatusResponse, error) {
	response := new(almanacv1.StatusResponse)
	err := k.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Cluster_Status_FullMethodName,
		&almanacv1.StatusRequest{}, response)
	if err != nil {
		return nil, err
	}
	return response, nil
}

// Overview returns the problems that need attention and the load on the cluster. The responding
// node recomputes it at most once a second.
func (k *Cluster) Overview(ctx context.Context) (*almanacv1.OverviewResponse, error) {
	response := new(almanacv1.OverviewResponse)
	err := k.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Cluster_Overview_FullMethodName,
		&almanacv1.OverviewRequest{}, response)
	if err != nil {
		return nil, err
	}
	return response, nil
}

// Nodes returns all nodes, sorted by ID.
func (k *Cluster) Nodes(ctx context.Context) ([]*almanacv1.Node, error) {
	request, response := &almanacv1.NodesRequest{LastKnown: k.lastKnown}, new(almanacv1.NodesResponse)
	err := k.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Cluster_Nodes_FullMethodName, request, response)
	if err != nil {
		return nil, err
	}
	return response.GetNodes(), nil
}

// Ranges returns the ranges of the named keyspace or topic. If both names are empty, it returns all
// ranges.
func (k *Cluster) Ranges(ctx context.Context, keyspace, topic string) ([]*almanacv1.RangeInfo, error) {
	var list []*almanacv1.RangeInfo
	request := &almanacv1.RangesRequest{Keyspace: keyspace, Topic: topic, LastKnown: k.lastKnown}
	for {
		response := new(almanacv1.RangesResponse)
		err := k.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Cluster_Ranges_FullMethodName, request, response)
		if err != nil {
			return nil, err
		}
		list = append(list, response.GetRanges()...)
		if request.Page = response.GetNext(); len(request.Page) == 0 {
			return list, nil
		}
	}
}

// RangeOf returns the range that owns a key. An empty keyspace means the default one.
func (k *Cluster) RangeOf(ctx context.Context, keyspace string, key []byte) (*almanacv1.RangeInfo, error) {
	response := new(almanacv1.RangesResponse)
	// Key must not be nil, because a nil key would select all ranges.
	request := &almanacv1.RangesRequest{Keyspace: keyspace, Key: append([]byte{}, key...), LastKnown: k.lastKnown}
	err := k.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Cluster_Ranges_FullMethodName, request, response)
	if err != nil {
		return nil, err
	}
	for _, r := range response.GetRanges() {
		return r, nil
	}
	return nil, &Error{Reason: ReasonInternal, Message: "the server returned no range for the key"}
}

// Route describes the span of a range and the nodes that hold it.
type Route struct {
	*almanacv1.Route
	LeaderAddress string // client address of the range's leader; empty if there is none
}

// first returns the range's start, in a form that sorts correctly among the ranges of one keyspace
// or topic.
func (r *Route) first() string {
	if r.GetTopic() != "" {
		return fmt.Sprintf("%10s", r.GetStart()) // pad the partition number, so that string order matches numeric order
	}
	return string(r.GetStart())
}

// Routes returns the routes of a keyspace's ranges, in key order. If the keyspace name is empty, it
// returns the routes of all ranges, including those of topics.
func (k *Cluster) Routes(ctx context.Context, keyspace string) (list []Route, err error) {
	ctx, cancel := k.c.pool.WithTimeout(ctx)
	defer cancel()
	e := k.c.pool.Resume(ctx, retry.Idempotent, func(s *transport.Server) (bool, *Error) {
		return false, s.FollowRoutes(ctx, &almanacv1.RoutesRequest{Keyspace: keyspace},
			func(known map[uint64]*almanacv1.Route, addresses map[uint64]string) bool {
				for _, r := range known {
					list = append(list, Route{r, addresses[r.GetLeader()]})
				}
				return false
			})
	})
	if e != nil {
		return nil, e
	}
	slices.SortFunc(list, func(a, b Route) int {
		return cmp.Or(cmp.Compare(a.GetKeyspace(), b.GetKeyspace()), cmp.Compare(a.GetTopic(), b.GetTopic()),
			cmp.Compare(a.first(), b.first()))
	})
	return list, nil
}

// Split splits a range in two, so that a new range starts at the key or partition of the request.
func (k *Cluster) Split(ctx context.Context, request *almanacv1.SplitRequest) (*almanacv1.SplitResponse, error) {
	response := new(almanacv1.SplitResponse)
	err := k.c.pool.Unary(ctx, retry.NonIdempotent, almanacv1.Cluster_Split_FullMethodName, request, response)
	if err != nil {
		return nil, err
	}
	return response, nil
}

// Merge removes the range boundary at the key of the request. If the merge takes more than a
// second, usually because replicas must move, the response has Pending set. To keep waiting, call
// Merge again with the MergedRangeId of the response.
func (k *Cluster) Merge(ctx context.Context, request *almanacv1.MergeRequest) (*almanacv1.MergeResponse, error) {
	response := new(almanacv1.MergeResponse)
	err := k.c.pool.Unary(ctx, retry.NonIdempotent, almanacv1.Cluster_Merge_FullMethodName, request, response)
	if err != nil {
		return nil, err
	}
	return response, nil
}

// Drain moves the replicas of a node to other nodes. If onlyLeaders is set, it moves only the
// node's range leaderships. It returns immediately; [Cluster.Nodes] shows the progress.
func (k *Cluster) Drain(ctx context.Context, node uint64, onlyLeaders bool) (*almanacv1.Node, error) {
	response := new(almanacv1.DrainResponse)
	err := k.c.pool.Unary(ctx, retry.NonIdempotent, almanacv1.Cluster_Drain_FullMethodName,
		&almanacv1.DrainRequest{NodeId: node, OnlyLeaders: onlyLeaders}, response)
	return response.GetNode(), err
}

// Undrain ends a drain, so that the node receives replicas and leaderships again.
func (k *Cluster) Undrain(ctx context.Context, node uint64) (*almanacv1.Node, error) {
	response := new(almanacv1.UndrainResponse)
	err := k.c.pool.Unary(ctx, retry.NonIdempotent, almanacv1.Cluster_Undrain_FullMethodName,
		&almanacv1.UndrainRequest{NodeId: node}, response)
	return response.GetNode(), err
}

// Remove permanently removes a drained or lost node from the cluster.
func (k *Cluster) Remove(ctx context.Context, node uint64) (*almanacv1.Node, error) {
	response := new(almanacv1.RemoveResponse)
	err := k.c.pool.Unary(ctx, retry.NonIdempotent, almanacv1.Cluster_Remove_FullMethodName,
		&almanacv1.RemoveRequest{NodeId: node}, response)
	return response.GetNode(), err
}

// Leave decommissions the node at the client's endpoint: it drains the node and then removes it.
// Leave returns immediately, so call it repeatedly with the node's ID until the node's state is
// "removed".
//
// A node ID of 0 means whichever node receives the call. If the client has several endpoints, pass
// 0 only if it does not matter which of those nodes leaves.
func (k *Cluster) Leave(ctx context.Context, node uint64) (*almanacv1.Node, error) {
	response := new(almanacv1.LeaveResponse)
	err := k.c.pool.Unary(ctx, retry.NonIdempotent, almanacv1.Cluster_Leave_FullMethodName,
		&almanacv1.LeaveRequest{NodeId: node}, response)
	return response.GetNode(), err
}

// Move starts moving a replica of a range from one node to another. It returns the ID of the
// operator, which is the background task that performs the move. [Cluster.Operators] shows the
// progress.
func (k *Cluster) Move(ctx context.Context, rangeID, from, to uint64) (operator uint64, err error) {
	response := new(almanacv1.MoveResponse)
	err = k.c.pool.Unary(ctx, retry.NonIdempotent, almanacv1.Cluster_Move_FullMethodName,
		&almanacv1.MoveRequest{RangeId: rangeID, From: from, To: to}, response)
	return response.GetOperatorId(), err
}

// TransferLeader transfers the leadership of a range to a node that holds one of its replicas, and
// returns when that node leads the range.
func (k *Cluster) TransferLeader(ctx context.Context, rangeID, node uint64) error {
	request := &almanacv1.TransferLeaderRequest{RangeId: rangeID, NodeId: node}
	return k.c.pool.Unary(ctx, retry.NonIdempotent, almanacv1.Cluster_TransferLeader_FullMethodName, request,
		new(almanacv1.TransferLeaderResponse))
}

// Operators returns the running operators. An operator is a background task that changes the
// replicas of a range. If `all` is true, the result also includes queued operators.
func (k *Cluster) Operators(ctx context.Context, all bool) ([]*almanacv1.Operator, error) {
	response := new(almanacv1.OperatorsResponse)
	err := k.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Cluster_Operators_FullMethodName,
		&almanacv1.OperatorsRequest{All: all}, response)
	return response.GetOperators(), err
}

// Locks returns the locks of transactions that are being committed, oldest first.
func (k *Cluster) Locks(ctx context.Context, request *almanacv1.LocksRequest) (*almanacv1.LocksResponse, error) {
	response := new(almanacv1.LocksResponse)
	err := k.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Cluster_Locks_FullMethodName, request, response)
	if err != nil {
		return nil, err
	}
	return response, nil
}

// Verify makes every node verify the checksums of its files, and returns their progress at once. To
// poll, repeat the call with the same ID, which should be a random number.
func (k *Cluster) Verify(ctx context.Context, id uint64) ([]*almanacv1.NodeVerification, error) {
	request, response := &almanacv1.VerifyRequest{Id: id}, new(almanacv1.VerifyResponse)
	err := k.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Cluster_Verify_FullMethodName, request, response)
	return response.GetNodes(), err
}

// Chains returns the ranges that use chain replication. To narrow the result, pass a range ID, a
// keyspace or a topic. With zero values, Chains returns all such ranges.
func (k *Cluster) Chains(
	ctx context.Context, rangeID uint64, keyspace, topic string,
) (list []*almanacv1.Chain, err error) {
	for request := (&almanacv1.ChainsRequest{RangeId: rangeID, Keyspace: keyspace, Topic: topic}); ; {
		response := new(almanacv1.ChainsResponse)
		err := k.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Cluster_Chains_FullMethodName, request, response)
		if err != nil {
			return nil, err
		}
		list = append(list, response.GetChains()...)
		if request.Page = response.GetNext(); len(request.Page) == 0 {
			return list, nil
		}
	}
}

// ChangeChain changes a chain's members or their order, and returns the resulting chain. If
// change.DryRun is set, it only reports which data would be lost.
func (k *Cluster) ChangeChain(
	ctx context.Context, change *almanacv1.ChangeChainRequest,
) (*almanacv1.ChangeChainResponse, error) {
	response := new(almanacv1.ChangeChainResponse)
	return response, k.c.pool.Unary(ctx, retry.NonIdempotent, almanacv1.Cluster_ChangeChain_FullMethodName,
		change, response)
}

// CancelOperator cancels a move that a user requested.
func (k *Cluster) CancelOperator(ctx context.Context, id uint64) error {
	request := &almanacv1.CancelOperatorRequest{Id: id}
	return k.c.pool.Unary(ctx, retry.NonIdempotent, almanacv1.Cluster_CancelOperator_FullMethodName, request,
		new(almanacv1.CancelOperatorResponse))
}

// Settings returns the cluster-wide settings, sorted by name.
func (k *Cluster) Settings(ctx context.Context) ([]*almanacv1.Setting, error) {
	response := new(almanacv1.SettingsResponse)
	err := k.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Cluster_Settings_FullMethodName,
		&almanacv1.SettingsRequest{}, response)
	return response.GetSettings(), err
}

// Set changes a cluster-wide setting.
func (k *Cluster) Set(ctx context.Context, name, value string) (*almanacv1.Setting, error) {
	response := new(almanacv1.SetResponse)
	err := k.c.pool.CallNewerNode(ctx, retry.NonIdempotent, almanacv1.Cluster_Set_FullMethodName,
		&almanacv1.SetRequest{Name: name, Value: value}, response, ReasonNotFound)
	return response.GetSetting(), err
}

// Finalize finalizes a rolling upgrade, which enables the new release's features and rules out a
// rollback. It returns when every node has converted its data directory. It is idempotent.
func (k *Cluster) Finalize(ctx context.Context) (*almanacv1.FinalizeResponse, error) {
	response := new(almanacv1.FinalizeResponse)
	err := k.c.pool.Unary(ctx, retry.Rerunnable, almanacv1.Cluster_Finalize_FullMethodName,
		&almanacv1.FinalizeRequest{}, response)
	if err != nil {
		return nil, err
	}
	return response, nil
}
