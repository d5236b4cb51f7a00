package etcd

import (
	"context"
	"fmt"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// unbuilt lists the methods of the etcd API that are not built yet.
var unbuilt = map[string]method{
	"RangeStream":     {"reads a range in chunks", "use Range with a limit"},
	"Watch":           {does: "streams the changes of keys as they commit"},
	"LeaseGrant":      {does: "creates a lease, whose end deletes the keys attached to it"},
	"LeaseRevoke":     {does: "ends a lease and deletes the keys attached to it"},
	"LeaseKeepAlive":  {does: "renews leases"},
	"LeaseTimeToLive": {does: "tells how long a lease has to live"},
	"LeaseLeases":     {does: "lists the leases"},
	"MemberAdd":       {"adds a node to the cluster", "start a node that joins"},
	"MemberRemove":    {does: "removes a node from the cluster"},
	"MemberUpdate":    {does: "changes the peer addresses of a node"},
	"MemberPromote":   {does: "makes a learner a voter"},
	"Defragment":      {"gives unused disk space back", "the storage engine does so by itself"},
	"Hash":            {does: "hashes a whole state store"},
	"HashKV":          {does: "hashes the keys at a revision"},
	"Snapshot":        {does: "streams a copy of the state store"},
	"MoveLeader":      {does: "hands leadership to another node"},
	"Downgrade":       {does: "prepares the cluster for an older version"},
}

// method describes a method that is not built yet: its purpose, and advice, which may be empty.
type method struct{ does, instead string }

// refusal returns the error of a method that is not built yet.
func (m method) refusal(name string) error {
	text := fmt.Sprintf("%s (%s) is not built yet", name, m.does)
	if m.instead != "" {
		text += "; " + m.instead
	}
	return status.Error(codes.Unimplemented, text)
}

// register adds a service to r. The server embeds etcd's type whose methods all fail with
// Unimplemented. For methods in unbuilt, register replaces that error by their refusal.
func register(r grpc.ServiceRegistrar, d grpc.ServiceDesc, server any) {
	d.Methods, d.Streams = slices.Clone(d.Methods), slices.Clone(d.Streams)
	for i, m := range d.Methods {
		if u, ok := unbuilt[m.MethodName]; ok {
			d.Methods[i].Handler = func(
				server any, ctx context.Context, receive func(any) error, around grpc.UnaryServerInterceptor,
			) (any, error) {
				_, err := m.Handler(server, ctx, receive, around)
				if status.Code(err) == codes.Unimplemented {
					err = u.refusal(m.MethodName)
				}
				return nil, err
			}
		}
	}
	for i, m := range d.Streams {
		if u, ok := unbuilt[m.StreamName]; ok {
			d.Streams[i].Handler = func(any, grpc.ServerStream) error { return u.refusal(m.StreamName) }
		}
	}
	r.RegisterService(&d, server)
}
