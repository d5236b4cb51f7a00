package wire

import (
	"github.com/almanacdb/almanac/internal/core/base"
)

// Merge asks the placement service to remove the range boundary at Key. The reply has Pending set
// if the merge is still in progress.
type Merge struct {
	Key []byte // includes the keyspace prefix
	// Right is the range that the caller has seen at Key, or 0. It makes retries safe: the request
	// succeeds if that range no longer exists.
	Right base.RangeID
	// OnlyWait is set if the caller has already started the merge. The request then fails if that
	// merge was aborted, and does not start another one.
	OnlyWait bool
}

// ConfirmFreeze asks a node to confirm that its replica of the call's range is durably frozen for
// the range Left, and that its replica of Left has the given epochs.
type ConfirmFreeze struct {
	Left                   base.RangeID
	SpanEpoch, ConfigEpoch uint64
}
