package bootstrap

import (
	"context"
	"log/slog"
	"net"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// answerAt serves a fixed description at its peer address.
func answerAt(t *testing.T, reply describeReply) {
	t.Helper()
	l, err := net.Listen("tcp", reply.Node.Peer)
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer()
	describe := method("Describe", func(context.Context, *struct{}) (*describeReply, error) { return &reply, nil })
	s.RegisterService(&grpc.ServiceDesc{
		ServiceName: serviceName, HandlerType: (*any)(nil), Methods: []grpc.MethodDesc{describe},
	}, &reply)
	go func() { _ = s.Serve(l) }()
	t.Cleanup(s.Stop)
}

// Node 1 asks. The nodes 1 to 3 hold the system range, and the nodes 4 to 7 have been removed or
// hold other ranges.
func TestMissingVoters(t *testing.T) {
	current := func(*describeReply) {}
	earlier := func(r *describeReply) { r.Level = 0 }
	foreign := func(r *describeReply) { r.Cluster = base.ClusterID{9} }
	foreignAndEarlier := func(r *describeReply) {
		foreign(r)
		earlier(r)
	}
	movedSystem := func(r *describeReply) {
		r.System.ConfigEpoch++
		r.System.Replicas = slices.Clone(r.System.Replicas)
		r.System.Replicas[1].Node = 4
	}
	type answers map[base.NodeID]func(*describeReply)
	for name, tt := range map[string]struct {
		answers answers
		missing []base.NodeID
		exits   bool
	}{
		"alone":                           {missing: []base.NodeID{2, 3}},
		"removed nodes do not count":      {answers: answers{2: current}},
		"other nodes are no majority":     {answers: answers{4: current, 5: current}, missing: []base.NodeID{2, 3}},
		"another cluster does not count":  {answers: answers{2: foreign}, missing: []base.NodeID{2, 3}},
		"another cluster may be earlier":  {answers: answers{2: current, 3: foreignAndEarlier}},
		"the system range has moved":      {answers: answers{4: movedSystem}},
		"an earlier voter":                {answers: answers{3: earlier}, exits: true},
		"an earlier node beside a quorum": {answers: answers{2: current, 7: earlier}, exits: true},
	} {
		t.Run(name, func(t *testing.T) {
			ports, err := localcluster.FreePorts(7)
			if err != nil {
				t.Fatal(err)
			}
			var known []base.NodeDescriptor
			for i, port := range ports {
				peer := net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: port}
				known = append(known, base.NodeDescriptor{Node: base.NodeID(i + 1), Peer: peer.String()})
			}
			id := newIdentity(1, 1, catalogue.Bootstrap{Cluster: base.ClusterID{1}, Nodes: known[:3]}, known)
			for node, change := range tt.answers {
				reply := describeReply{
					Node: known[node-1], Cluster: id.Bootstrap.Cluster, System: id.System, Level: command.Level,
				}
				change(&reply)
				answerAt(t, reply)
			}
			logger := slog.New(slog.DiscardHandler)
			f, err := New(NewSelf(known[0], logger), Options{Dial: transport.Dial, Logger: logger})
			if err != nil {
				t.Fatal(err)
			}
			missing, err := f.missingVoters(t.Context(), id)
			if (err != nil) != tt.exits || !slices.Equal(missing, tt.missing) {
				t.Fatalf("got %v, %v; want %v, and an error: %t", missing, err, tt.missing, tt.exits)
			}
			if tt.exits && !strings.Contains(fault.As(err).Remedy, "stop all nodes") {
				t.Errorf("the remedy is %q", fault.As(err).Remedy)
			}
		})
	}
}
