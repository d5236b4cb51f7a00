package almanac

import (
	"bytes"
	"context"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/machine/access"
	"github.com/almanacdb/almanac/internal/machine/mvcc"
	"github.com/almanacdb/almanac/internal/network/guard"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/words/base"
	"github.com/almanacdb/almanac/internal/words/fault"
	"github.com/almanacdb/almanac/internal/words/plant"
)

// topical is a request about a topic.
type topical interface{ GetTopic() string }

// onTopic is the rule of calls that need an action on the topic that they name.
func onTopic(a access.Action) guard.Rule {
	return guard.Needs(func(r topical) ([]access.Grant, error) { return []access.Grant{access.OnTopic(a, r.GetTopic())}, nil })
}

// naming is a request about something with a name.
type naming interface{ GetName() string }

// onNamedTopic is onTopic for requests that call the topic by name alone.
func onNamedTopic(a access.Action) guard.Rule {
	return guard.Needs(func(r naming) ([]access.Grant, error) { return []access.Grant{access.OnTopic(a, r.GetName())}, nil })
}

// onNamedKeyspace is the rule of calls that need an action on the keyspace that they name.
func onNamedKeyspace(a access.Action) guard.Rule {
	return guard.Needs(func(r naming) ([]access.Grant, error) {
		return []access.Grant{access.OnKeyspace(a, spaceName(r.GetName()))}, nil
	})
}

// selecting is a request about dead letters of a group.
type selecting interface {
	GetSelect() *almanacv1.DeadLetterSelection
}

// spaceName returns the name of the keyspace that a request means.
func spaceName(name string) string {
	if name == "" {
		return "default"
	}
	return name
}

func onKey(a access.Action, keyspace string, key []byte) access.Grant {
	return access.OnKeys(a, spaceName(keyspace), base.PointSpan(key))
}

// rules says what each method needs.
var rules = map[string]guard.Rule{
	almanacv1.KV_Get_FullMethodName: guard.Needs(func(r *almanacv1.GetRequest) ([]access.Grant, error) {
		return []access.Grant{onKey(access.Read, r.GetKeyspace(), r.GetKey())}, nil
	}),
	almanacv1.KV_History_FullMethodName: guard.Needs(func(r *almanacv1.HistoryRequest) ([]access.Grant, error) {
		return []access.Grant{onKey(access.Read, r.GetKeyspace(), r.GetKey())}, nil
	}),
	almanacv1.KV_Range_FullMethodName: guard.Needs(func(r *almanacv1.RangeRequest) ([]access.Grant, error) {
		return needsOf(r.GetKeyspace()).add(access.Read, r)
	}),
	almanacv1.KV_Scan_FullMethodName: guard.Needs(func(r *almanacv1.ScanRequest) ([]access.Grant, error) {
		return needsOf(r.GetKeyspace()).add(access.Read, scanned(r))
	}),
	almanacv1.KV_Put_FullMethodName: guard.Needs(func(r *almanacv1.PutRequest) ([]access.Grant, error) {
		return needsOf(r.GetKeyspace()).put(r), nil
	}),
	almanacv1.KV_Delete_FullMethodName: guard.Needs(func(r *almanacv1.DeleteRequest) ([]access.Grant, error) {
		return needsOf(r.GetKeyspace()).delete(r)
	}),
	almanacv1.KV_Txn_FullMethodName: guard.Needs(func(r *almanacv1.TxnRequest) ([]access.Grant, error) {
		return needsOf(r.GetKeyspace()).txn(r, 1)
	}),
	almanacv1.KV_Stream_FullMethodName: guard.Always(), // each call in it is judged by its own rule

	almanacv1.Transactions_Begin_FullMethodName: guard.Authenticated,
	almanacv1.Transactions_Turn_FullMethodName: guard.Needs(func(r *almanacv1.TurnRequest) (all []access.Grant, err error) {
		for _, span := range r.GetSpans() { // others have to wait, as for a write
			grants, err := needsOf(span.GetKeyspace()).add(access.Write, span)
			if all = append(all, grants...); err != nil {
				return nil, err
			}
		}
		for _, read := range r.GetReads() {
			grants, err := needsOf(read.GetKeyspace()).add(access.Read, read)
			if all = append(all, grants...); err != nil {
				return nil, err
			}
		}
		return all, nil
	}),
	almanacv1.Transactions_Commit_FullMethodName: guard.Needs(func(r *almanacv1.CommitRequest) (all []access.Grant, err error) {
		for _, read := range r.GetReads() {
			grants, err := needsOf(read.GetKeyspace()).add(access.Read, read)
			if all = append(all, grants...); err != nil {
				return nil, err
			}
		}
		for _, item := range r.GetItems() {
			var grants []access.Grant
			switch o := item.GetItem().(type) {
			case *almanacv1.TxnItem_Put:
				grants = needsOf(o.Put.GetKeyspace()).put(o.Put)
			case *almanacv1.TxnItem_Delete:
				grants, err = needsOf(o.Delete.GetKeyspace()).delete(o.Delete)
			case *almanacv1.TxnItem_Publish:
				grants, err = publishing(o.Publish)
			case *almanacv1.TxnItem_Cancel:
				grants = []access.Grant{access.OnTopic(access.Publish, o.Cancel.GetTopic())}
			case *almanacv1.TxnItem_Reschedule:
				grants = []access.Grant{access.OnTopic(access.Publish, o.Reschedule.GetTopic())}
			case *almanacv1.TxnItem_Ack:
				grants = []access.Grant{access.OnTopic(access.Subscribe, o.Ack.GetTopic())}
			}
			if all = append(all, grants...); err != nil {
				return nil, err
			}
		}
		return all, nil
	}),

	almanacv1.Events_CreateTopic_FullMethodName:   onNamedTopic(access.Manage),
	almanacv1.Events_AlterTopic_FullMethodName:    onNamedTopic(access.Manage),
	almanacv1.Events_DeleteTopic_FullMethodName:   onNamedTopic(access.Manage),
	almanacv1.Events_DescribeTopic_FullMethodName: onNamedTopic(access.See),
	almanacv1.Events_ListTopics_FullMethodName:    guard.Always(), // the answer has only those that the caller may see
	almanacv1.Events_Publish_FullMethodName:       guard.Needs(publishing),
	almanacv1.Events_Cancel_FullMethodName:        onTopic(access.Publish),
	almanacv1.Events_CancelWhere_FullMethodName:   onTopic(access.Publish),
	almanacv1.Events_Reschedule_FullMethodName:    onTopic(access.Publish),
	almanacv1.Events_Get_FullMethodName:           onTopic(access.Subscribe),
	almanacv1.Events_List_FullMethodName:          onTopic(access.Subscribe),
	almanacv1.Events_Count_FullMethodName:         onTopic(access.Subscribe),
	almanacv1.Events_Replay_FullMethodName:        onTopic(access.Subscribe),
	almanacv1.Events_Receive_FullMethodName:       onTopic(access.Subscribe),
	almanacv1.Events_Settle_FullMethodName:        onTopic(access.Subscribe),
	almanacv1.Events_Subscribe_FullMethodName: guard.Needs(func(r *almanacv1.SubscribeRequest) ([]access.Grant, error) {
		return []access.Grant{access.OnTopic(access.Subscribe, r.GetOpen().GetTopic())}, nil
	}),

	almanacv1.Groups_Create_FullMethodName:   onTopic(access.Subscribe),
	almanacv1.Groups_Alter_FullMethodName:    onTopic(access.Subscribe),
	almanacv1.Groups_List_FullMethodName:     onTopic(access.Subscribe),
	almanacv1.Groups_Describe_FullMethodName: onTopic(access.Subscribe),
	almanacv1.Groups_Reset_FullMethodName:    onTopic(access.Subscribe),
	almanacv1.Groups_Delete_FullMethodName:   onTopic(access.Subscribe),
	almanacv1.Groups_LastHour_FullMethodName: onTopic(access.Subscribe),

	almanacv1.DeadLetters_List_FullMethodName:    ofLetters,
	almanacv1.DeadLetters_Get_FullMethodName:     ofLetters,
	almanacv1.DeadLetters_Redrive_FullMethodName: ofLetters,
	almanacv1.DeadLetters_Purge_FullMethodName:   ofLetters,

	almanacv1.Keyspaces_Create_FullMethodName:   onNamedKeyspace(access.Manage),
	almanacv1.Keyspaces_Alter_FullMethodName:    onNamedKeyspace(access.Manage),
	almanacv1.Keyspaces_Delete_FullMethodName:   onNamedKeyspace(access.Manage),
	almanacv1.Keyspaces_Compact_FullMethodName:  onNamedKeyspace(access.Manage),
	almanacv1.Keyspaces_Describe_FullMethodName: onNamedKeyspace(access.See),
	almanacv1.Keyspaces_List_FullMethodName:     guard.Always(), // the answer has only those that the caller may see

	almanacv1.Backups_Begin_FullMethodName:          administering,
	almanacv1.Backups_Chunk_FullMethodName:          administering,
	almanacv1.Backups_End_FullMethodName:            administering,
	almanacv1.Backups_Load_FullMethodName:           administering,
	almanacv1.Cluster_Init_FullMethodName:           administering,
	almanacv1.Cluster_Join_FullMethodName:           administering,
	almanacv1.Cluster_Split_FullMethodName:          administering,
	almanacv1.Cluster_Drain_FullMethodName:          administering,
	almanacv1.Cluster_Undrain_FullMethodName:        administering,
	almanacv1.Cluster_Remove_FullMethodName:         administering,
	almanacv1.Cluster_Leave_FullMethodName:          administering,
	almanacv1.Cluster_Move_FullMethodName:           administering,
	almanacv1.Cluster_TransferLeader_FullMethodName: administering,
	almanacv1.Cluster_CancelOperator_FullMethodName: administering,
	almanacv1.Cluster_ChangeChain_FullMethodName:    administering,
	almanacv1.Cluster_Set_FullMethodName:            administering,
	almanacv1.Cluster_Status_FullMethodName:         viewing,
	almanacv1.Cluster_Overview_FullMethodName:       viewing,
	almanacv1.Cluster_Nodes_FullMethodName:          viewing,
	almanacv1.Cluster_Ranges_FullMethodName:         viewing,
	almanacv1.Cluster_Operators_FullMethodName:      viewing,
	almanacv1.Cluster_Chains_FullMethodName:         viewing,
	almanacv1.Cluster_Settings_FullMethodName:       viewing,
	almanacv1.Cluster_Locks_FullMethodName:          viewing, // keys that the caller may not read are left out
	almanacv1.Cluster_Routes_FullMethodName:         followingRoutes,

	almanacv1.Access_WhoAmI_FullMethodName:      guard.Always(),
	almanacv1.Access_Login_FullMethodName:       guard.Public,
	almanacv1.Access_Check_FullMethodName:       administering,
	almanacv1.Access_Set_FullMethodName:         administering,
	almanacv1.Access_CreateUser_FullMethodName:  administering,
	almanacv1.Access_AlterUser_FullMethodName:   administering,
	almanacv1.Access_DeleteUser_FullMethodName:  administering,
	almanacv1.Access_ListUsers_FullMethodName:   administering,
	almanacv1.Access_CreateRole_FullMethodName:  administering,
	almanacv1.Access_AlterRole_FullMethodName:   administering,
	almanacv1.Access_DeleteRole_FullMethodName:  administering,
	almanacv1.Access_ListRoles_FullMethodName:   administering,
	almanacv1.Access_CreateToken_FullMethodName: administering,
	almanacv1.Access_DeleteToken_FullMethodName: administering,
	almanacv1.Access_ListTokens_FullMethodName:  administering,
}

var (
	administering = guard.Always(access.OnCluster(access.Admin))
	viewing       = guard.Always(access.OnCluster(access.View))
	ofLetters     = guard.Needs(func(r selecting) ([]access.Grant, error) {
		return []access.Grant{access.OnTopic(access.Subscribe, r.GetSelect().GetTopic())}, nil
	})
)

// followingRoutes is the rule of Routes. The response has the addresses of all nodes, but only the
// ranges that the caller may see. A request that names a keyspace reveals whether it exists.
func followingRoutes(ctx context.Context, request any) ([]access.Grant, error) {
	if name := request.(*almanacv1.RoutesRequest).GetKeyspace(); name != "" {
		return []access.Grant{access.OnKeyspace(access.See, name)}, nil
	}
	return guard.Authenticated(ctx, request)
}

// keyNeeds collects what a request needs on the keys of a keyspace.
type keyNeeds struct {
	keyspace string
	grants   []access.Grant
}

func needsOf(keyspace string) *keyNeeds { return &keyNeeds{keyspace: spaceName(keyspace)} }

// add adds an action on the span that a request selects.
func (n *keyNeeds) add(a access.Action, r spanned) ([]access.Grant, error) {
	span, err := selected(r)
	n.grants = append(n.grants, access.OnKeys(a, n.keyspace, span))
	return n.grants, err
}

// put adds what a put needs. Its conditions tell whether there is a key, so they need the right to read it.
func (n *keyNeeds) put(r *almanacv1.PutRequest) []access.Grant {
	n.grants = append(n.grants, onKey(access.Write, n.keyspace, r.GetKey()))
	if r.GetPrevKv() || r.GetIfAbsent() || r.GetIfRevision() != 0 {
		n.grants = append(n.grants, onKey(access.Read, n.keyspace, r.GetKey()))
	}
	return n.grants
}

func (n *keyNeeds) delete(r *almanacv1.DeleteRequest) ([]access.Grant, error) {
	if r.GetPrevKv() {
		if _, err := n.add(access.Read, r); err != nil {
			return nil, err
		}
	}
	return n.add(access.Write, r)
}

// txn adds what a transaction needs, whichever way its compares go.
func (n *keyNeeds) txn(r *almanacv1.TxnRequest, depth int) ([]access.Grant, error) {
	if depth > mvcc.MaxDepth {
		return nil, tooDeep()
	}
	for _, c := range r.GetCompares() {
		if _, err := n.add(access.Read, compareSpan{c}); err != nil {
			return nil, err
		}
	}
	for _, list := range [...][]*almanacv1.Op{r.GetThen(), r.GetElse()} {
		for _, op := range list {
			var err error
			switch o := op.GetOp().(type) {
			case *almanacv1.Op_Range:
				_, err = n.add(access.Read, o.Range)
			case *almanacv1.Op_Put:
				n.put(o.Put)
			case *almanacv1.Op_Delete:
				_, err = n.delete(o.Delete)
			case *almanacv1.Op_Txn:
				_, err = n.txn(o.Txn, depth+1)
			}
			if err != nil {
				return nil, err
			}
		}
	}
	if depth == 1 && len(n.grants) == 0 { // the response still reveals whether the keyspace exists
		return []access.Grant{access.OnKeyspace(access.See, n.keyspace)}, nil
	}
	return n.grants, nil
}

func tooDeep() error {
	return fault.New(fault.Invalid, "transactions are nested more than %d deep", mvcc.MaxDepth)
}

// judge judges a call that has come within a stream.
func (s *Server) judge(ctx context.Context, method string, request any) error {
	return s.guard.Judge(ctx, method, rules[method], request)
}

// seen returns those of all for which the caller has the grant that each needs.
func seen[T any](ctx context.Context, g *guard.Guard, all []T, need func(*T) access.Grant) []T {
	if g.Open() {
		return all
	}
	var list []T
	for i := range all {
		if g.May(ctx, need(&all[i])) {
			list = append(list, all[i])
		}
	}
	return list
}

// visible returns the key at which a range begins or ends, or nothing if the caller may not read it.
func (s *Server) visible(ctx context.Context, keyspace string, bound []byte) []byte {
	if keyspace == "" || len(bound) == 0 || s.guard.May(ctx, onKey(access.Read, keyspace, bound)) {
		return bound // that of a topic's range is a partition
	}
	return nil
}

// visibleRoutes returns the routes that the caller may know. Ends of ranges are keys, so he gets the part that he may read or write of a range
// whose ends he may not read. Calls about other keys go through any node, and take longer.
func (s *Server) visibleRoutes(ctx context.Context, all []*almanacv1.Route) (list []*almanacv1.Route) {
	c, err := s.guard.Caller(ctx)
	if err != nil {
		return nil
	}
	if c == nil || plant.On(plant.RoutesShowKeys) {
		return all
	}
	for _, r := range all {
		if r = s.visibleRoute(ctx, c, r); r != nil {
			list = append(list, r)
		}
	}
	return list
}

// visibleRoute returns what the caller may know of a route; nil if that is nothing.
func (s *Server) visibleRoute(ctx context.Context, c *access.Caller, r *almanacv1.Route) *almanacv1.Route {
	see := access.OnKeyspace(access.See, r.Keyspace)
	if r.Topic != "" {
		see = access.OnTopic(access.See, r.Topic)
	}
	if c.May(see) != nil {
		return nil
	}
	hidden := func(bound []byte) bool { return len(s.visible(ctx, r.Keyspace, bound)) < len(bound) }
	startHidden, endHidden := hidden(r.Start), hidden(r.End)
	if r.Topic != "" || !startHidden && !endHidden {
		return r
	}
	whole := base.Span{Start: r.Start, End: r.End}
	part, ok := c.Part(access.OnKeys(access.Read, r.Keyspace, whole))
	// What he may write ends where a grant does, or where the range does.
	written, also := c.Part(access.OnKeys(access.Write, r.Keyspace, whole))
	if also && !(startHidden && bytes.Equal(written.Start, r.Start)) && !(endHidden && bytes.Equal(written.End, r.End)) {
		if ok {
			written = router.Join(part, written)
		}
		part, ok = written, true
	}
	if !ok {
		return nil
	}
	cut := proto.Clone(r).(*almanacv1.Route)
	cut.Start, cut.End = part.Start, part.End
	return cut
}
