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

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/invariant"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

const serviceName = "almanac.peer.v1.Formation"

type describeReply struct {
	Node    base.NodeDescriptor  `json:"node"` // its id is 0 if it has none yet
	Cluster base.ClusterID       `json:"cluster"`
	System  base.RangeDescriptor `json:"system"` // the system range as the node last heard of it
}

// joinRequest is a node that asks for its place in the cluster.
type joinRequest struct {
	base.NodeDescriptor
	Level uint32 `json:"level"` // the highest feature level that it supports; 0: defaultLevel at most
}

// defaultLevel is the feature level of the last version that did not tell it when it registered.
const defaultLevel = 2

// membership is a node's place in a cluster. A founder offers one, and a member that registers a
// node answers with one.
type membership struct {
	Node      base.NodeID           `json:"node"`
	Bootstrap catalogue.Bootstrap   `json:"bootstrap"`
	Known     []base.NodeDescriptor `json:"known"`
	Closed    bool                  `json:"closed,omitempty"` // the cluster was formed with access on
}

// envelope carries an answer or a fault, so that a fault's kind and remedy survive.
type envelope struct {
	Fault *fault.Error    `json:"fault,omitempty"`
	Body  json.RawMessage `json:"body,omitempty"`
}

// Register adds the service to the server of the peer port.
func (f *Bootstrapper) Register(s grpc.ServiceRegistrar) {
	s.RegisterService(&grpc.ServiceDesc{
		ServiceName: serviceName,
		HandlerType: (*any)(nil),
		Methods: []grpc.MethodDesc{
			method("Describe", f.describe), method("Init", f.init),
			method("Offer", f.offer), method("Register", f.register),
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

// encode returns a request or an answer as JSON.
func encode(x any) []byte {
	b, err := json.Marshal(x)
	if err != nil {
		invariant.Violated("what formation sends is JSON: %v", err)
	}
	return b
}

func decodeRequest[Req any](body []byte) (*Req, error) {
	req := new(Req)
	if err := json.Unmarshal(body, req); err != nil {
		return nil, fault.Wrap(fault.Invalid, err, "the request does not parse")
	}
	return req, nil
}

// decodeEnvelope returns the answer or the fault that a peer sent.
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
		return nil, fault.Wrap(fault.Corrupt, err, "the answer of peer %s does not parse", addr)
	}
	return rep, nil
}

// Dial connects to the peer port of another node.
type Dial func(ctx context.Context, addr string) (net.Conn, error)

// call calls a method of a peer's service. A node resets young connections in the moment when it
// becomes a member, so call tries again twice. All methods may be repeated.
func call[Rep any](ctx context.Context, dial Dial, addr, name string, req any) (*Rep, error) {
	out := &wrapperspb.BytesValue{}
	err := invoke(ctx, dial, addr, name, wrapperspb.Bytes(encode(req)), out)
	for pause := 50 * time.Millisecond; status.Code(err) == codes.Unavailable &&
		pause < 200*time.Millisecond; pause *= 2 {
		select {
		case <-ctx.Done():
		case <-time.After(pause):
		}
		err = invoke(ctx, dial, addr, name, wrapperspb.Bytes(encode(req)), out)
	}
	if status.Code(err) == codes.Unimplemented {
		return nil, fault.New(fault.Invalid, "%s is not the peer address of a node, but another port", addr).
			WithRemedy("name the address that the node has as --peer, by default with port 7401")
	}
	if err != nil {
		return nil, fault.New(fault.Unavailable, "peer %s does not answer: %s", addr, status.Convert(err).Message()).
			WithRemedy("start the node there, and check --join and --advertise-peer; either all nodes have " +
				"certificates of one CA (--certs), or none has")
	}
	return decodeEnvelope[Rep](addr, out.Value)
}

// invoke makes one attempt, on a connection of its own. Without passthrough, gRPC would ask a DNS
// server for settings of the service, even if the machine knows the address without one.
func invoke(ctx context.Context, dial Dial, addr, name string, in, out *wrapperspb.BytesValue) error {
	conn, err := grpc.NewClient("passthrough:///"+addr, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(dial))
	if err != nil {
		return status.Errorf(codes.InvalidArgument, "its address is none: %v", err)
	}
	defer conn.Close()
	return conn.Invoke(ctx, "/"+serviceName+"/"+name, in, out)
}

// describe asks the node at an address for its descriptor and its cluster.
func describe(ctx context.Context, dial Dial, addr string) (*describeReply, error) {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	return call[describeReply](ctx, dial, addr, "Describe", struct{}{})
}

// describeFounder asks a node that --join names for its descriptor and its cluster. It
// refuses one that goes by another address: under two addresses, one node would count as
// two.
func describeFounder(ctx context.Context, dial Dial, addr string) (*describeReply, error) {
	rep, err := describe(ctx, dial, addr)
	if err == nil && rep.Node.Peer != addr {
		return nil, fault.New(fault.Invalid, "--join names %s, but the node there advertises %s", addr, rep.Node.Peer).
			WithRemedy("write the same address in --join on every node and in that node's --advertise-peer")
	}
	return rep, err
}
