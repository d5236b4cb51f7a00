package wire

import (
	"github.com/almanacdb/almanac/internal/core/base"
)

// PushStatusRequest asks a node about its sender for a consumer group that pushes its events.
type PushStatusRequest struct {
	Topic base.TopicID
	Group base.GroupID
}

// PushStatus is the response to a PushStatusRequest. It is zero if the node has no sender for the
// group.
type PushStatus struct {
	Running bool   // the sender may still start requests
	Version uint64 // the version of the group's policy that the sender uses
	SinceMS int64  // since when all requests have found the target unavailable, or 0
	Cause   string // the result of the last of them
}
