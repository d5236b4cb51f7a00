package diagnosis

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// statusTimeout limits the calls that Status makes, so that Status returns even if the rest of the
// cluster is unresponsive.
const statusTimeout = 2 * time.Second

// salvageHint ends the problems that a loss of quorum causes.
const salvageHint = "; if most replicas are permanently lost, see almanac backup salvage --help"

// Status returns the state of the cluster and its problems.
func (s *Inspector) Status(ctx context.Context) *almanacv1.StatusResponse {
	state := s.inspect(ctx)
	for _, p := range state.groupProblems() {
		state.status.Problems = append(state.status.Problems, p.Text)
	}
	return state.status
}

// inspection is a snapshot of the cluster's health. Inspector.Status and Inspector.Overview both
// build their response from an inspection, so that they report the same problems.
type inspection struct {
	status   *almanacv1.StatusResponse
	problems []wire.Problem // problems of nodes and ranges; their texts are also in status.Problems
	found    *Survey        // nil if the catalogue cannot be read; the fields below are then empty

	stats  []*wire.Stats // one per entry of found.Nodes; nil if the node is down or its query failed
	failed []error       // the error of each node's statistics query, in the order of found.Nodes
	lags   map[groupName]timeline.Backlog
	groups []*almanacv1.GroupOverview // the consumer groups that are furthest behind
}

// inspect collects the state of the cluster within statusTimeout.
func (s *Inspector) inspect(ctx context.Context) *inspection {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	var revision base.Timestamp
	var timestampErr error
	fetched := make(chan struct{})
	go func() {
		defer close(fetched)
		revision, timestampErr = s.Catalogue.FreshTimestamp(ctx)
	}()
	found, viewErr := SurveyRanges(ctx, s.Catalogue, catalogue.RangesSpan())
	var placementReply *wire.PlacementReply
	if viewErr == nil {
		placementReply, viewErr = s.Catalogue.CallPlacement(ctx, &wire.PlacementRequest{Problems: true})
	}
	<-fetched
	resp := &almanacv1.StatusResponse{
		ClusterId: s.Cluster.String(), Revision: uint64(revision), Node: StatusOf(s.Node),
		OracleNodeId: uint64(s.Node.OracleNode()),
	}
	state := &inspection{status: resp}
	var groups sync.WaitGroup
	var problems []wire.Problem
	resp.Oracle, problems = oracleState(s.Node.OracleNode(), timestampErr)
	if viewErr != nil {
		f := fault.As(viewErr)
		text := "the catalogue cannot be read: " + f.Error()
		if f.Remedy != "" {
			text += "; " + f.Remedy
		}
		problems = append(append(problems, wire.Problem{Text: text + salvageHint}),
			lostRanges(lostSystem(s.Node.Status()))...)
		found = nil
	} else {
		state.found = found
		groups.Go(func() { s.inspectGroups(ctx, state) })
		resp.Upgrade = s.upgradeState(ctx)
		if at, err := s.Backups.LastSuccess(ctx); err == nil {
			resp.LastBackupMs = new(at.Millis())
		}
		problems = slices.Concat(problems, found.summarize(resp), placementReply.Problems, s.oldLocks(ctx, found.Nodes))
	}
	resp.AwaitsRestore = s.Backups.AwaitsRestore(ctx)
	if resp.AwaitsRestore {
		problems = append(problems, wire.Problem{Text: "the cluster waits for a restore, and rejects applications; " +
			"run almanac restore LOCATION --users, or end the wait with almanac restore --abort"})
	}
	problems = append(problems, s.nodeProblems(ctx, found)...)
	for _, p := range problems {
		if p.Text = strings.ToValidUTF8(p.Text, "\uFFFD"); p.Advice {
			resp.Advice = append(resp.Advice, p.Text)
		} else {
			resp.Problems, state.problems = append(resp.Problems, p.Text), append(state.problems, p)
		}
	}
	groups.Wait()
	return state
}

// minProblemsTimeout is the time that the nodes get to report their problems, even if those
// problems have used up statusTimeout.
const minProblemsTimeout = 250 * time.Millisecond

// nodeProblems asks each live node for the problems that it has detected locally. The live nodes
// come from the survey `found`. If that is nil, it asks all known nodes, which may know the reason.
// If a query fails, nodeProblems skips that node.
func (s *Inspector) nodeProblems(ctx context.Context, found *Survey) (problems []wire.Problem) {
	own := s.Node.Status()
	nodes := []base.NodeID{own.ID}
	for _, n := range own.Nodes {
		if n.Node != own.ID {
			nodes = append(nodes, n.Node)
		}
	}
	if found != nil {
		nodes = nodes[:0]
		for i := range found.Nodes {
			if found.Nodes[i].Alive {
				nodes = append(nodes, found.Nodes[i].Node.Node)
			}
		}
	}
	deadline, _ := ctx.Deadline()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), max(time.Until(deadline), minProblemsTimeout))
	defer cancel()
	responses := make([][]string, len(nodes))
	var wg sync.WaitGroup
	for i, id := range nodes {
		wg.Go(func() { responses[i], _ = s.Node.Problems(ctx, id) })
	}
	wg.Wait()
	for i, texts := range responses {
		for _, text := range texts {
			problems = append(problems, wire.Problem{Nodes: nodes[i : i+1], Text: text})
		}
	}
	return problems
}

func oracleState(leader base.NodeID, err error) (almanacv1.OracleState, []wire.Problem) {
	switch {
	case err == nil:
		return almanacv1.OracleState_ORACLE_STATE_READY, nil
	case leader != 0:
		return almanacv1.OracleState_ORACLE_STATE_WAITING, []wire.Problem{{Nodes: []base.NodeID{leader},
			Text: fmt.Sprintf(
				"the oracle on node %d is not issuing timestamps, so writes are blocked and no events fall due: %v",
				leader, err)}}
	}
	return almanacv1.OracleState_ORACLE_STATE_UNAVAILABLE, []wire.Problem{{Text: fmt.Sprintf(
		"this node knows no leader of the system range, so writes are blocked and no events fall due: %v", err)}}
}

// Survey combines two responses of the placement service: a summary of some ranges, and a report on
// each node.
type Survey struct {
	allocator.Survey
	Nodes []wire.NodeReport
}

// SurveyRanges summarizes the ranges whose catalogue records are in the given span. It requests one
// page at a time, so that the placement service can serve other requests in between.
func SurveyRanges(ctx context.Context, c Catalogue, of base.Span) (*Survey, error) {
	reply, err := c.CallPlacement(ctx, &wire.PlacementRequest{Reports: true})
	if err != nil {
		return nil, err
	}
	all := &Survey{Nodes: reply.Reports}
	for {
		reply, err := c.CallPlacement(ctx, &wire.PlacementRequest{Survey: true, Of: of})
		if err != nil {
			return nil, err
		}
		all.Add(reply.Survey)
		if len(all.Next) == 0 {
			return all, nil
		}
		of.Start = all.Next
	}
}

// summarize stores the node and range counts in resp, and returns the problems of nodes and ranges.
func (v *Survey) summarize(resp *almanacv1.StatusResponse) (problems []wire.Problem) {
	var down, scarce []base.NodeID
	for i := range v.Nodes {
		resp.NodesTotal++
		if !v.Nodes[i].Alive {
			down = append(down, v.Nodes[i].Node.Node)
			continue
		}
		resp.NodesAlive++
		if v.Nodes[i].Heartbeat.Capacity.LowDisk() {
			scarce = append(scarce, v.Nodes[i].Node.Node)
		}
	}
	resp.Ranges = v.Ranges
	resp.RangesWithoutLeader = v.Leaderless.Count + v.Unrepairable.Count
	// A replica on an unreachable node is missing too. The survey does not report how far the two
	// sets overlap, so this is a lower bound if both have ranges.
	resp.RangesBelowTarget = max(v.UnderReplicated.Count, v.Touched)
	if len(down) > 0 {
		text := enumerate("node", "is", "are", down) + " unreachable (no recent heartbeat)"
		if v.Touched > 0 {
			text += fmt.Sprintf("; %d of %d ranges have replicas there", v.Touched, v.Ranges)
		}
		text += "; " + v.downRemedy(len(down))
		problems = append(problems, wire.Problem{Text: text, Nodes: apimsg.First(down, maxListedIDs)})
	}
	if len(scarce) > 0 {
		problems = append(problems, wire.Problem{Nodes: apimsg.First(scarce, maxListedIDs),
			Text: enumerate("node", "is", "are", scarce) +
				" low on disk space, so ranges that need such a node as leader or for a quorum reject new data; " +
				"free up disk space"})
	}
	for _, kind := range []struct {
		of              allocator.RangeSample
		one, many, text string
	}{
		{v.Leaderless, "has", "have", "no known leader" + salvageHint},
		{v.Unrepairable, "has", "have", "only damaged replicas; restore the data from a backup, copy newer data " +
			"from the intact ranges, and delete the keyspace or topic; " +
			"for the keyspace default, run almanac keyspace delete default first; " +
			"until then the damaged files are kept, but salvage cannot read them"},
		{v.UnderReplicated, "has", "have", "fewer replicas than the policy requires"},
		{v.Waiting, "waits", "wait",
			"for the only nodes that have all the data; run almanac cluster chains to see which nodes, and " +
				"what to do if they are lost"},
		{v.LostChains, "has", "have",
			"lost every replica known to have all the data; run almanac cluster chains for recovery options"},
		{v.Orphaned, "has", "have",
			"orphans: replicas with data that a recovery abandoned; delete them with almanac cluster chain discard"},
	} {
		if kind.of.Count > 0 {
			problems = append(problems, wire.Problem{
				Text: ranges(kind.of, kind.one, kind.many) + " " + kind.text, Ranges: kind.of.First,
			})
		}
	}
	return append(problems, lostRanges(&v.Survey)...)
}

// downRemedy returns the advice for a cluster in which that many nodes are unreachable.
func (v *Survey) downRemedy(down int) string {
	restart := "restart or reconnect the node"
	if down > 1 {
		restart += "s"
	}
	alive, copies := len(v.Nodes)-down, catalogue.DefaultReplicas(len(v.Nodes))
	switch {
	case v.Touched == 0:
		return restart + ", or run almanac cluster remove NODE"
	case alive < copies:
		return fmt.Sprintf("at most %d of %d copies are available, and no other node can take the rest; "+
			"%s, or add a new one", alive, copies, restart)
	}
	return restart + "; otherwise, after the time in the setting down-after, each range that has a quorum " +
		"gets a new replica if another node can take it"
}

// lostSystem checks whether any replicas of the system range are lost, and returns the result as a
// Survey. It uses this node's cached descriptors, so it works even when the catalogue is
// unavailable.
func lostSystem(own NodeStatus) *allocator.Survey {
	s := &allocator.Survey{}
	s.FindLost(&own.System, func(id base.NodeID) (base.InstanceID, bool) {
		i := slices.IndexFunc(own.Nodes, func(n base.NodeDescriptor) bool { return n.Node == id })
		if i < 0 {
			return 0, false
		}
		return own.Nodes[i].Instance, true
	})
	return s
}

// lostRanges returns problem reports about ranges that have lost replicas because nodes lost their
// data.
func lostRanges(s *allocator.Survey) (problems []wire.Problem) {
	if s.Replaced.Count > 0 {
		problems = append(problems, wire.Problem{Nodes: apimsg.First(s.LostOn, maxListedIDs), Ranges: s.Replaced.First,
			Text: fmt.Sprintf(
				"%s lost stores; %s about to get new replicas to replace the lost ones",
				enumerate("node", "has", "have", s.LostOn), ranges(s.Replaced, "is", "are"))})
	}
	if s.Lost.Count > 0 {
		problems = append(problems, wire.Problem{Nodes: apimsg.First(s.LostOn, maxListedIDs), Ranges: s.Lost.First,
			Text: fmt.Sprintf(
				"%s permanently lost, because at least half of the replicas were in the stores that %s lost; "+
					"the old data is in the quarantined directories; to recover the remaining replicas, see "+
					"almanac backup salvage --help; otherwise restore the cluster from a backup, or "+
					"delete the topic or keyspace, which destroys those replicas",
				ranges(s.Lost, "is", "are"), enumerate("node", "has", "have", s.LostOn))})
	}
	return problems
}

// ranges formats the start of a sentence whose subject is the given ranges, such as "range 7 has".
func ranges(some allocator.RangeSample, has, have string) string {
	return enumerateSome("range", has, have, some.First, int(some.Count))
}

// maxListedIDs is the maximum number of IDs that one problem text lists.
const maxListedIDs = 5

// enumerate formats the start of a sentence, such as "node 7 has" or "nodes 7 and 9 have". The text
// lists at most maxListedIDs IDs. As a side effect, enumerate sorts the slice `ids`.
func enumerate[ID ~uint64](what, has, have string, ids []ID) string {
	slices.Sort(ids)
	return enumerateSome(what, has, have, apimsg.First(ids, maxListedIDs), len(ids))
}

// enumerateSome is like enumerate, but takes an incomplete list. The slice `ids` holds only the
// first few of n IDs.
func enumerateSome[ID ~uint64](what, has, have string, ids []ID, n int) string {
	if n == 1 {
		return fmt.Sprintf("%s %d %s", what, ids[0], has)
	}
	var b strings.Builder
	for i, id := range ids {
		switch {
		case i == n-1:
			fmt.Fprintf(&b, " and %d", id)
		case i > 0:
			fmt.Fprintf(&b, ", %d", id)
		default:
			fmt.Fprintf(&b, "%d", id)
		}
	}
	if len(ids) < n {
		fmt.Fprintf(&b, " and %d more", n-len(ids))
	}
	return what + "s " + b.String() + " " + have
}
