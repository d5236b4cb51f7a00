package base

// TopicPolicy is the part of a topic's policy that its ranges enforce. The zero value is the policy
// of a topic for which nothing was asked.
type TopicPolicy struct {
	Version       uint64 // rises with each change
	MaxEventBytes uint64 // of one event: payload, headers, id and key; 0: no limit
	MaxHorizonMS  int64  // how far ahead an event may fall due; 0: no limit
	// DedupWindowMS is how long a message id is taken after its publish, or until its event falls
	// due, if that is later. 0 means DefaultDedupWindowMS, WhilePending that only the due time
	// counts.
	DedupWindowMS int64
	KeyIndex      bool // the events of each ordering key can be found; fixed at creation

	RetentionMS    int64  // how long events are kept after they fell due; 0: for ever
	RetentionBytes uint64 // the oldest events go if the topic has more; 0: no limit
	RetentionHard  bool   // they go also if a group has not settled them
	QuotaBytes     uint64 // publishes are refused if the topic has more; 0: no limit
	RateEvents     uint64 // published a second; 0: no limit
	RateBytes      uint64 // published a second; 0: no limit
	// Partitions is how many the topic has. Each has an equal share of the limits that are for the
	// whole topic. Only ranges have this number.
	Partitions uint32
}

// Share returns a partition's share of a limit; 0: there is none.
func (p *TopicPolicy) Share(limit uint64) uint64 {
	if limit == 0 {
		return 0
	}
	return max(1, limit/uint64(max(1, p.Partitions)))
}

const (
	// DefaultDedupWindowMS is 7 days.
	DefaultDedupWindowMS = 7 * 24 * 3600 * 1000
	// WhilePending as a TopicPolicy.DedupWindowMS frees an id when its event falls due.
	WhilePending = -1
)

// Window returns for how many milliseconds a message id is taken at least.
func (p *TopicPolicy) Window() int64 {
	switch p.DedupWindowMS {
	case 0:
		return DefaultDedupWindowMS
	case WhilePending:
		return 0
	}
	return p.DedupWindowMS
}
