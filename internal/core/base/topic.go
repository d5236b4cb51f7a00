package base

// TopicPolicy is the part of a topic's policy that its ranges enforce. The zero value is the
// default policy.
type TopicPolicy struct {
	Version       uint64 // increases with each change
	MaxEventBytes uint64 // maximum size of an event's payload, headers, ID and key; 0 means no limit
	MaxHorizonMS  int64  // how far in the future an event may be due; 0 means no limit
	// DedupWindowMS is the deduplication window. After an event is published, the topic treats
	// other events with the same message ID as duplicates for this long. Deduplication always lasts
	// at least until the first event is due.
	//
	// 0 means DefaultDedupWindowMS. With the value WhilePending, deduplication ends as soon as the
	// event is due.
	DedupWindowMS int64
	KeyIndex      bool // whether events are indexed by ordering key; fixed when the topic is created

	RetentionMS    int64  // how long events are kept after their due time; 0 means forever
	RetentionBytes uint64 // above this size, the topic's oldest events are deleted; 0 means no limit
	RetentionHard  bool   // if set, retention deletes even events that a consumer group still needs
	QuotaBytes     uint64 // above this size, the topic rejects publishes; 0 means no limit
	RateEvents     uint64 // maximum number of events published per second; 0 means no limit
	RateBytes      uint64 // maximum number of bytes published per second; 0 means no limit
	// Partitions is the topic's partition count. Each partition gets an equal share of the
	// topic-wide limits. The field is set in the copy of the policy that each range stores, and is
	// 0 in the catalogue's copy.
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
	// WhilePending is a special value for TopicPolicy.DedupWindowMS. With it, a message ID is
	// deduplicated only until its event falls due.
	WhilePending = -1
)

// Window returns the deduplication window in milliseconds, with the special values of DedupWindowMS
// resolved.
func (p *TopicPolicy) Window() int64 {
	switch p.DedupWindowMS {
	case 0:
		return DefaultDedupWindowMS
	case WhilePending:
		return 0
	}
	return p.DedupWindowMS
}
