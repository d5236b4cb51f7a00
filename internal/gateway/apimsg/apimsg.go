// Package apimsg converts between internal types and the messages of the almanac.v1 API, and
// defines the size limits of those messages. It has no state.
package apimsg

import (
	"context"
	"errors"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// Node converts the placement service's report about a node to an API message.
func Node(r *wire.NodeReport) *almanacv1.Node {
	return &almanacv1.Node{
		NodeId: uint64(r.Node.Node), Address: r.Node.Address, PeerAddress: r.Node.Peer, HttpAddress: r.Node.HTTP,
		Version: r.Node.Version, Locality: string(r.Locality), Alive: r.Alive, State: string(r.Status.State),
		Ranges: r.Status.Ranges, Learners: r.Status.Learners, Leaders: r.Status.Leaders,
		Replicas: r.Status.Replicas, Bytes: r.Status.Bytes, FreeBytes: r.Heartbeat.Capacity.DiskFree,
		Heads: r.Status.Heads, Tails: r.Status.Tails, DiskBytes: r.Heartbeat.Capacity.DiskTotal,
		DiskUsedPercent: r.Heartbeat.Capacity.UsedPercent(),
	}
}

// AsFault returns err as a *fault.Error. It converts context.Canceled to the kind fault.Cancelled,
// and context.DeadlineExceeded to the kind fault.Deadline.
func AsFault(err error) *fault.Error {
	var f *fault.Error
	switch {
	case errors.As(err, &f):
		return f
	case errors.Is(err, context.Canceled):
		return fault.Wrap(fault.Cancelled, err, "the caller cancelled the request")
	case errors.Is(err, context.DeadlineExceeded):
		return fault.Wrap(fault.Deadline, err, "the caller's deadline expired")
	}
	return fault.As(err)
}

// First truncates a list to at most `limit` elements. A limit of 0 means no limit.
func First[T any](list []T, limit uint32) []T {
	if limit == 0 {
		return list
	}
	return list[:min(len(list), int(limit))]
}
