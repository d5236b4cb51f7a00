package bootstrap

import (
	"context"
	"encoding/json"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/almanacdb/almanac/internal/core/backoff"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/invariant"
	"github.com/almanacdb/almanac/internal/network/wait"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

const serviceName = "almanac.peer.v1.Formation"

type describeRequest struct {
	// From is the caller's peer address, or empty. A node that waits in AwaitRelease may know no
	// other way to the caller.
	From string `json:"from,omitempty"`
}

type describeReply struct {
	Node    base.NodeDescriptor  `json:"node"` // the ID is 0 until the node has joined
	Cluster base.ClusterID       `json:"cluster"`
	System  base.RangeDescriptor `json:"system"` // the system range, as far as the node knows
	// ForRestore is set if the node was started with --for-restore.
	ForRestore bool `json:"for_restore,omitempty"`
	// Level is the highest feature level that the node supports. Releases up to 0.5.0 omit it.
	Level uint32 `json:"level,omitempty"`
}

// initRequest asks a node to form the cluster.
type initRequest struct {
	Expect   int      `json:"expect,omitempty"`   // the number of founders; 0 if the user gave none
	Founders []string `json:"founders,omitempty"` // those that the forwarding node has counted
}

// joinRequest is the request with which a node registers with a cluster.
type joinRequest struct {
	base.NodeDescriptor
	Level uint32 `json:"level"` // highest supported feature level
}

// membership is the message that assigns a node its ID in a cluster. When a cluster is formed, each
// founding node receives it as an offer. A node that joins later receives it as the response to its
// registration.
type membership struct {
	Node      base.NodeID           `json:"node"`
	Bootstrap catalogue.Bootstrap   `json:"bootstrap"`
	Known     []base.NodeDescriptor `json:"known"`
	Closed    bool                  `json:"closed,omitempty"` // the cluster was formed with access control enabled
	// AwaitsRestore is set unless the sender knows that the cluster does not wait for a restore.
	AwaitsRestore bool `json:"awaits_restore,omitempty"`
}

// envelope wraps either a response or an error. Sending an error in the message body preserves its
// kind and remedy across the gRPC call.
type envelope struct {
	Fault *fault.Error    `json:"fault,omitempty"`
	Body  json.RawMessage `json:"body,omitempty"`
}

// Register adds the bootstrap service to the gRPC server of the peer port.
func (f *Bootstrapper) Register(s grpc.ServiceRegistrar) {
	s.RegisterService(&grpc.ServiceDesc{
		ServiceName: serviceName,
		HandlerType: (*any)(nil),
		Methods: []grpc.MethodDesc{
			method("Describe", f.describe), method("Init", f.init),
			method("Offer", f.offer), method("Register", f.register), method("ConfirmRebuild", f.confirmRebuild),
		},
	}, f)
}

func method[Req, Rep any](name string, do func(context.Context, *Req) (*Rep, error)) grpc.MethodDesc {
	return grpc.MethodDesc{MethodName: name,
		Handler: func(_ any, ctx context.Context, dec func(any) error, _ grpc.UnaryServerInterceptor) (any, error) {
			in := &wrapperspb.BytesValue{}
			if err := dec(in); err != nil {
				return nil, err
			}
			var rep *Rep
			req, err := decodeRequest[Req](in.Value)
			if err == nil {
				rep, err = do(ctx, req)
			}
			if err != nil {
				f := *fault.As(err)
				f.Text, f.Cause = f.Error(), nil
				return wrapperspb.Bytes(encode(envelope{Fault: &f})), nil
			}
			return wrapperspb.Bytes(encode(envelope{Body: encode(rep)})), nil
		}}
}

// encode encodes a request or a response as JSON.
func encode(x any) []byte {
	b, err := json.Marshal(x)
	if err != nil {
		invariant.Violated("a bootstrap message must be encodable as JSON: %v", err)
	}
	return b
}

func decodeRequest[Req any](body []byte) (*Req, error) {
	req := new(Req)
	if err := json.Unmarshal(body, req); err != nil {
		return nil, fault.Wrap(fault.Invalid, err, "cannot parse the request")
	}
	return req, nil
}

// decodeEnvelope returns the response or the error that a peer sent.
func decodeEnvelope[Rep any](addr string, body []byte) (*Rep, error) {
	var o envelope
	rep := new(Rep)
	err := json.Unmarshal(body, &o)
	if err == nil && o.Fault != nil {
		return nil, o.Fault
	}
	if err == nil {
		err = json.Unmarshal(o.Body, rep)
	}
	if err != nil {
		return nil, fault.Wrap(fault.Corrupt, err, "cannot parse the response of peer %s", addr)
	}
	return rep, nil
}

// Dial connects to the peer port of another node.
type Dial func(ctx context.Context, addr string) (net.Conn, error)

// call invokes a method of a peer's bootstrap service. It retries up to twice, because a peer
// resets its new connections when it becomes a cluster member. Retrying is safe, because all
// methods are idempotent.
func call[Rep any](ctx context.Context, dial Dial, addr, name string, req any) (*Rep, error) {
	out := &wrapperspb.BytesValue{}
	err := invoke(ctx, dial, addr, name, wrapperspb.Bytes(encode(req)), out)
	for n := 0; n < 2 && status.Code(err) == codes.Unavailable; n++ {
		wait.Sleep(ctx, backoff.Nth(n, 50*time.Millisecond, 100*time.Millisecond))
		err = invoke(ctx, dial, addr, name, wrapperspb.Bytes(encode(req)), out)
	}
	if status.Code(err) == codes.Unimplemented {
		return nil, fault.New(fault.Invalid,
			"%s is not the peer address of a node: a different service listens on that port", addr).
			WithRemedy("use the node's --peer address, whose default port is 7401")
	}
	if err != nil {
		return nil, fault.New(fault.Unavailable, "peer %s does not respond: %s", addr, status.Convert(err).Message()).
			WithRemedy("start the peer, and check --join and --advertise-peer; also check that all nodes use " +
				"certificates from the same CA (--certs), or that none uses certificates")
	}
	return decodeEnvelope[Rep](addr, out.Value)
}

// invoke sends one gRPC call over a new connection. It uses gRPC's passthrough resolver, so that
// the call does not depend on DNS. The default resolver would query DNS for a service config, even
// if the host name resolves locally.
func invoke(ctx context.Context, dial Dial, addr, name string, in, out *wrapperspb.BytesValue) error {
	conn, err := grpc.NewClient("passthrough:///"+addr, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(dial))
	if err != nil {
		return status.Errorf(codes.InvalidArgument, "invalid address: %v", err)
	}
	defer conn.Close()
	return conn.Invoke(ctx, "/"+serviceName+"/"+name, in, out)
}

// describe fetches the descriptor and the cluster ID of the node at addr.
func describe(ctx context.Context, dial Dial, addr string) (*describeReply, error) {
	return describeFrom(ctx, dial, addr, "")
}

// describeFrom is like the function describe, but also tells the node the caller's peer address.
func describeFrom(ctx context.Context, dial Dial, addr, from string) (*describeReply, error) {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	return call[describeReply](ctx, dial, addr, "Describe", describeRequest{From: from})
}

// describeFounder is like the function describe, but for a node listed in --join. It fails if the
// node advertises an address other than addr. Without this check, a node that is listed under two
// addresses would count twice toward a majority.
func describeFounder(ctx context.Context, dial Dial, addr string) (*describeReply, error) {
	rep, err := describe(ctx, dial, addr)
	if err == nil && rep.Node.Peer != addr {
		return nil, fault.New(fault.Invalid, "--join names %s, but the node there advertises %s", addr, rep.Node.Peer).
			WithRemedy("use the same address for the node in its own --advertise-peer and in every node's --join")
	}
	return rep, err
}
