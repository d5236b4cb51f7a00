package grpcapi

import (
	"bytes"
	"context"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// topicRequest is a request that has a topic field.
type topicRequest interface{ GetTopic() string }

// onTopic returns a rule that requires permission for the given action on the request's topic.
func onTopic(a rbac.Action) auth.Rule {
	return auth.Needs(func(r topicRequest) ([]rbac.Grant, error) {
		return []rbac.Grant{rbac.OnTopic(a, r.GetTopic())}, nil
	})
}

// namedRequest is a request that identifies a topic or keyspace in its name field.
type namedRequest interface{ GetName() string }

// onNamedTopic is like onTopic for requests that have the topic in their name field.
func onNamedTopic(a rbac.Action) auth.Rule {
	return auth.Needs(func(r namedRequest) ([]rbac.Grant, error) {
		return []rbac.Grant{rbac.OnTopic(a, r.GetName())}, nil
	})
}

// onNamedKeyspace returns a rule that requires permission for the given action on the keyspace in
// the request's name field.
func onNamedKeyspace(a rbac.Action) auth.Rule {
	return auth.Needs(func(r namedRequest) ([]rbac.Grant, error) {
		return []rbac.Grant{rbac.OnKeyspace(a, spaceName(r.GetName()))}, nil
	})
}

// deadLetterRequest is a request that selects dead letters of a consumer group.
type deadLetterRequest interface {
	GetSelect() *almanacv1.DeadLetterSelection
}

// onDeadLetters is like onTopic for requests that select dead letters.
func onDeadLetters(a rbac.Action) auth.Rule {
	return auth.Needs(func(r deadLetterRequest) ([]rbac.Grant, error) {
		return []rbac.Grant{rbac.OnTopic(a, r.GetSelect().GetTopic())}, nil
	})
}

// spaceName returns name, or the name of the default keyspace if name is empty.
func spaceName(name string) string {
	if name == "" {
		return "default"
	}
	return name
}

func onKey(a rbac.Action, keyspace string, key []byte) rbac.Grant {
	return rbac.OnKeys(a, spaceName(keyspace), base.PointSpan(key))
}

func getGrants(r *almanacv1.GetRequest) ([]rbac.Grant, error) {
	return []rbac.Grant{onKey(rbac.Read, r.GetKeyspace(), r.GetKey())}, nil
}

func historyGrants(r *almanacv1.HistoryRequest) ([]rbac.Grant, error) {
	return []rbac.Grant{onKey(rbac.Read, r.GetKeyspace(), r.GetKey())}, nil
}

func rangeGrants(r *almanacv1.RangeRequest) ([]rbac.Grant, error) {
	return needsOf(r.GetKeyspace()).add(rbac.Read, r)
}

func scanGrants(r *almanacv1.ScanRequest) ([]rbac.Grant, error) {
	return needsOf(r.GetKeyspace()).add(rbac.Read, scanRange(r))
}

func watchGrants(r *almanacv1.WatchRequest) ([]rbac.Grant, error) {
	return needsOf(r.GetKeyspace()).add(rbac.Read, watchRange(r))
}

func putGrants(r *almanacv1.PutRequest) ([]rbac.Grant, error) {
	return needsOf(r.GetKeyspace()).put(r), nil
}

func deleteGrants(r *almanacv1.DeleteRequest) ([]rbac.Grant, error) {
	return needsOf(r.GetKeyspace()).delete(r)
}

func txnGrants(r *almanacv1.TxnRequest) ([]rbac.Grant, error) {
	return needsOf(r.GetKeyspace()).txn(r, 1)
}

func turnGrants(r *almanacv1.TurnRequest) (all []rbac.Grant, err error) {
	// A key reservation blocks other writers just as a write does, so it requires write
	// permission. For a repeated transaction, writableSpans checks that instead.
	spans := r.GetSpans()
	if repeatsTransaction(r) {
		spans = nil
	}
	for _, span := range spans {
		grants, err := needsOf(span.GetKeyspace()).add(rbac.Write, span)
		if all = append(all, grants...); err != nil {
			return nil, err
		}
	}
	for _, read := range r.GetReads() {
		grants, err := needsOf(read.GetKeyspace()).add(rbac.Read, read)
		if all = append(all, grants...); err != nil {
			return nil, err
		}
	}
	return all, nil
}

func commitGrants(r *almanacv1.CommitRequest) (all []rbac.Grant, err error) {
	for _, read := range r.GetReads() {
		grants, err := needsOf(read.GetKeyspace()).add(rbac.Read, read)
		if all = append(all, grants...); err != nil {
			return nil, err
		}
	}
	for _, item := range r.GetItems() {
		var grants []rbac.Grant
		switch o := item.GetItem().(type) {
		case *almanacv1.TxnItem_Put:
			grants = needsOf(o.Put.GetKeyspace()).put(o.Put)
		case *almanacv1.TxnItem_Delete:
			grants, err = needsOf(o.Delete.GetKeyspace()).delete(o.Delete)
		case *almanacv1.TxnItem_Publish:
			grants, err = publishGrants(o.Publish)
		case *almanacv1.TxnItem_Cancel:
			grants = []rbac.Grant{rbac.OnTopic(rbac.Publish, o.Cancel.GetTopic())}
		case *almanacv1.TxnItem_Reschedule:
			grants = []rbac.Grant{rbac.OnTopic(rbac.Publish, o.Reschedule.GetTopic())}
		case *almanacv1.TxnItem_Signal:
			grants = []rbac.Grant{rbac.OnTopic(rbac.Publish, o.Signal.GetTopic())}
		case *almanacv1.TxnItem_Step:
			grants = []rbac.Grant{rbac.OnTopic(rbac.Subscribe, o.Step.GetTopic())}
		case *almanacv1.TxnItem_Ack:
			grants = []rbac.Grant{rbac.OnTopic(rbac.Subscribe, o.Ack.GetTopic())}
		}
		if all = append(all, grants...); err != nil {
			return nil, err
		}
	}
	return all, nil
}

func subscribeGrants(r *almanacv1.SubscribeRequest) ([]rbac.Grant, error) {
	return []rbac.Grant{rbac.OnTopic(rbac.Subscribe, r.GetOpen().GetTopic())}, nil
}

// replayGrants treats a replay to a group as a change, because it runs the group's jobs again.
func replayGrants(r *almanacv1.EventsReplayRequest) ([]rbac.Grant, error) {
	if r.GetGroup() != "" {
		return []rbac.Grant{rbac.OnTopic(rbac.Subscribe, r.GetTopic())}, nil
	}
	return []rbac.Grant{rbac.OnTopic(rbac.Inspect, r.GetTopic())}, nil
}

// changeJobsGrants also requires the permission of Events.Cancel for a cancel, which affects all
// groups.
func changeJobsGrants(r *almanacv1.JobsChangeRequest) ([]rbac.Grant, error) {
	grants := []rbac.Grant{rbac.OnTopic(rbac.Subscribe, r.GetTopic())}
	if r.GetAction() == almanacv1.JobAction_JOB_ACTION_CANCEL {
		grants = append(grants, rbac.OnTopic(rbac.Publish, r.GetTopic()))
	}
	return grants, nil
}

func createKeyspaceGrants(r *almanacv1.KeyspacesCreateRequest) ([]rbac.Grant, error) {
	return keyspaceRule(r.Name, r.QuotaBytes != 0)
}

func alterKeyspaceGrants(r *almanacv1.KeyspacesAlterRequest) ([]rbac.Grant, error) {
	return keyspaceRule(r.Name, r.QuotaBytes != nil)
}

// keyspaceRule requires the permission to manage a keyspace. A request that sets a quota also needs
// admin, or tenants could raise their own quotas.
func keyspaceRule(name string, setsQuota bool) ([]rbac.Grant, error) {
	needs := []rbac.Grant{rbac.OnKeyspace(rbac.Manage, spaceName(name))}
	if setsQuota {
		needs = append(needs, rbac.OnCluster(rbac.Admin))
	}
	return needs, nil
}

var (
	needsAdmin = auth.Always(rbac.OnCluster(rbac.Admin))
	needsView  = auth.Always(rbac.OnCluster(rbac.View))
)

// rangesGrants requires read for a lookup by key, because a bisection of such lookups reveals the
// boundaries of ranges, which are user keys.
func rangesGrants(r *almanacv1.RangesRequest) ([]rbac.Grant, error) {
	grants := []rbac.Grant{rbac.OnCluster(rbac.View)}
	if r.Key != nil {
		grants = append(grants, onKey(rbac.Read, r.Keyspace, r.Key))
	}
	return grants, nil
}

// routesRule is the authorization rule for the Routes method. Every authenticated caller is allowed
// to call Routes. The response has the addresses of all nodes, but only the ranges that the caller
// is allowed to see. Asking for a specific keyspace requires permission to see it, because the
// response reveals whether it exists.
func routesRule(ctx context.Context, request any) ([]rbac.Grant, error) {
	if name := request.(*almanacv1.RoutesRequest).GetKeyspace(); name != "" {
		return []rbac.Grant{rbac.OnKeyspace(rbac.See, name)}, nil
	}
	return auth.Authenticated(ctx, request)
}

// keyNeeds collects the grants that a request requires on the keys of one keyspace.
type keyNeeds struct {
	keyspace string
	grants   []rbac.Grant
}

func needsOf(keyspace string) *keyNeeds { return &keyNeeds{keyspace: spaceName(keyspace)} }

// add records that the request needs permission for an action on its key span. It returns all
// grants collected so far.
func (n *keyNeeds) add(a rbac.Action, r spanRequest) ([]rbac.Grant, error) {
	span, err := requestSpan(r)
	n.grants = append(n.grants, rbac.OnKeys(a, n.keyspace, span))
	return n.grants, err
}

// put adds the grants that a put requires. A put also requires read permission if it is conditional
// or returns the previous version, because the response then reveals information about the key.
func (n *keyNeeds) put(r *almanacv1.PutRequest) []rbac.Grant {
	n.grants = append(n.grants, onKey(rbac.Write, n.keyspace, r.GetKey()))
	if r.GetPrevKv() || r.GetIfAbsent() || r.GetIfRevision() != 0 {
		n.grants = append(n.grants, onKey(rbac.Read, n.keyspace, r.GetKey()))
	}
	return n.grants
}

func (n *keyNeeds) delete(r *almanacv1.DeleteRequest) ([]rbac.Grant, error) {
	if r.GetPrevKv() {
		if _, err := n.add(rbac.Read, r); err != nil {
			return nil, err
		}
	}
	return n.add(rbac.Write, r)
}

// compares adds the grants to read the keys of a condition.
func (n *keyNeeds) compares(list []*almanacv1.Compare) (err error) {
	for i := 0; i < len(list) && err == nil; i++ {
		_, err = n.add(rbac.Read, compareSpan{list[i]})
	}
	return err
}

// txn adds the grants that a transaction requires for its compares and for both branches.
func (n *keyNeeds) txn(r *almanacv1.TxnRequest, depth int) ([]rbac.Grant, error) {
	if depth > mvcc.MaxDepth {
		return nil, tooDeep()
	}
	compares, err := comparesOf(r.GetCompares(), r.GetCondition())
	if err == nil {
		err = n.compares(compares)
	}
	if err != nil {
		return nil, err
	}
	for _, list := range [...][]*almanacv1.Op{r.GetThen(), r.GetElse()} {
		for _, op := range list {
			var err error
			switch o := op.GetOp().(type) {
			case *almanacv1.Op_Range:
				_, err = n.add(rbac.Read, o.Range)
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
	// The response to an empty transaction still reveals whether the keyspace exists.
	if depth == 1 && len(n.grants) == 0 {
		return []rbac.Grant{rbac.OnKeyspace(rbac.See, n.keyspace)}, nil
	}
	return n.grants, nil
}

func tooDeep() error {
	return fault.New(fault.Invalid, "transactions must not be nested more than %d levels deep", mvcc.MaxDepth)
}

// authorize authorizes one call on a KV stream by the rule of the equivalent unary method.
func (s *kvServer) authorize(ctx context.Context, method string, request any) error {
	if err := s.authorizer.CheckRestored(ctx); err != nil {
		return err
	}
	return s.authorizer.Authorize(ctx, method, Methods[method].Rule, request)
}

// filterAuthorized returns the elements of a list that the caller is permitted to access. The
// callback returns the grant that an element requires.
func filterAuthorized[T any](ctx context.Context, g *auth.Authorizer, all []T, need func(*T) rbac.Grant) []T {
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

// visibleKey returns the given user key, such as a range boundary, if the caller may read that key.
// Otherwise it returns nil.
func (s *clusterServer) visibleKey(ctx context.Context, keyspace string, bound []byte) []byte {
	if keyspace == "" || len(bound) == 0 || s.authorizer.May(ctx, onKey(rbac.Read, keyspace, bound)) {
		return bound // without a keyspace, the range belongs to a topic, and its bounds are not secret
	}
	return nil
}

// visibleRoutes returns the routes that the caller is allowed to see. Range boundaries are user
// keys, so they can be confidential. If the caller lacks permission to read a boundary, the route
// is narrowed to the keys that the caller can read or write. A client can still reach a key without
// a route, by sending the request to any node. That is only slower.
func (s *clusterServer) visibleRoutes(ctx context.Context, all []*almanacv1.Route) (list []*almanacv1.Route) {
	c, err := s.authorizer.Caller(ctx)
	if err != nil {
		return nil
	}
	if c == nil {
		return all
	}
	for _, r := range all {
		if r = s.visibleRoute(ctx, c, r); r != nil {
			list = append(list, r)
		}
	}
	return list
}

// visibleRoute narrows a route to the keys that the caller is allowed to see. It returns nil if the
// caller may see nothing of the route.
func (s *clusterServer) visibleRoute(ctx context.Context, c *rbac.Caller, r *almanacv1.Route) *almanacv1.Route {
	see := rbac.OnKeyspace(rbac.See, r.Keyspace)
	if r.Topic != "" {
		see = rbac.OnTopic(rbac.See, r.Topic)
	}
	if c.May(see) != nil {
		return nil
	}
	hidden := func(bound []byte) bool { return len(s.visibleKey(ctx, r.Keyspace, bound)) < len(bound) }
	startHidden, endHidden := hidden(r.Start), hidden(r.End)
	if r.Topic != "" || !startHidden && !endHidden {
		return r
	}
	whole := base.Span{Start: r.Start, End: r.End}
	part, ok := c.Part(rbac.OnKeys(rbac.Read, r.Keyspace, whole))
	// Also include the keys in the range that the caller is allowed to write. These keys form a
	// span, which can start or end at a boundary of the range. If the caller lacks permission to
	// read that boundary, leave the span out, because it would reveal the boundary.
	written, also := c.Part(rbac.OnKeys(rbac.Write, r.Keyspace, whole))
	if also && !(startHidden && bytes.Equal(written.Start, r.Start)) &&
		!(endHidden && bytes.Equal(written.End, r.End)) {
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
