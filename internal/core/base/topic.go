package base

// TopicPolicy is the part of a topic's policy that its ranges enforce. The zero value is the
// default policy.
type TopicPolicy struct {
	Version       uint64 // increases with each change
	MaxEventBytes uint64 // maximum size of an event's payload, headers, ID and key; 0 means no limit
	MaxHorizonMS  int64  // how far in the future an event may be due; 0 means no limit
	// DedupWindowMS is the deduplication window: how long a message ID stays reserved after an
	// event is published. Another event with a reserved ID is a duplicate. If the first event is
	// due after the window ends, its ID stays reserved until the due time. 0 means
	// DefaultDedupWindowMS. The value WhilePending releases the ID as soon as the event is due.
	DedupWindowMS int64
	KeyIndex      bool // whether events are indexed by ordering key; fixed when the topic is created

	RetentionMS    int64  // how long events are kept after their due time; 0 means forever
	RetentionBytes uint64 // above this size, the topic's oldest events are deleted; 0 means no limit
	RetentionHard  bool   // if set, retention deletes even events that a consumer group still needs
	QuotaBytes     uint64 // above this size, the topic rejects publishes; 0 means no limit
	RateEvents     uint64 // maximum number of events published per second; 0 means no limit
	RateBytes      uint64 // maximum number of bytes published per second; 0 means no limit
	// Partitions is the number of partitions of the topic. Each partition gets an equal share of
	// the topic-wide limits. Only the topic's ranges store this field; it is 0 in the catalogue's
	// copy of the policy.
	Partitions uint32
}

// Share returns one partition's share of a topic-wide limit, or 0 if there is no limit.
func (p *TopicPolicy) Share(limit uint64) uint64 {
	if limit == 0 {
		return 0
	}
	return max(1, limit/uint64(max(1, p.Partitions)))
}

const (
	// DefaultDedupWindowMS is the default deduplication window for message IDs: 7 days.
	DefaultDedupWindowMS = 7 * 24 * 3600 * 1000
	// WhilePending is the value of TopicPolicy.DedupWindowMS that releases a message ID as soon as
	// its event is due.
	WhilePending = -1
)

// Window returns the minimum time for which a message ID stays reserved, in milliseconds.
func (p *TopicPolicy) Window() int64 {
	switch p.DedupWindowMS {
	case 0:
		return DefaultDedupWindowMS
	case WhilePending:
		return 0
	}
	return p.DedupWindowMS
}
