// Package chain is an explicit-state model checker for chain replication. It searches all reachable
// states of a small chain for one that violates an invariant. It models the same protocol as
// chain.qnt, with the same invariant names. README.md lists the simplifications.
package chain

// size is the number of replicas.
const size = 3

// history is a log, packed as one byte per entry with the first entry in the lowest byte. The high
// four bits of an entry are its term. The low four bits are the number of a write, or 8 plus the
// epoch that the entry configures, or the seal that ends the log before the range changes its
// protocol.
type history uint64

func (h history) length() (n uint8) {
	for ; h != 0; h >>= 8 {
		n++
	}
	return n
}

func (h history) upTo(n uint8) history { return h & (1<<(8*n) - 1) }

// at returns the nth entry, counting from 1, or 0 if there is none.
func (h history) at(n uint8) history { return h >> (8 * (n - 1)) & 0xff }

func (h history) term(n uint8) history { return h.at(n) >> 4 }

func (h history) what(n uint8) uint8 { return uint8(h.at(n) & 0xf) }

func (h history) with(entry history) history { return h | entry<<(8*h.length()) }

// common returns the length of the longest common prefix of two logs.
func common(a, b history) (n uint8) {
	for n < min(a.length(), b.length()) && a.at(n+1) == b.at(n+1) {
		n++
	}
	return n
}

func entry(term, what uint8) history { return history(term<<4 | what) }

const (
	seal       = 0
	configures = 8 // a configuration entry holds this value plus its epoch
)

type role uint8

const (
	out role = iota
	syncing
	joining
	serving
)

// record is the chain's membership in one configuration epoch.
type record struct {
	term  uint8
	after uint8       // the current protocol's log begins after this index
	path  [size]uint8 // the write path, head first; replicas are numbered from 1, and 0 is unused
	roles [size]role
}

func (r *record) tail() (last uint8) {
	for _, x := range r.path {
		if x != 0 {
			last = x
		}
	}
	return last
}

// before returns the replica that sends entries to x, or 0 if there is none.
func (r *record) before(x uint8) (last uint8) {
	for _, y := range r.path {
		if y == x {
			return last
		}
		if y != 0 {
			last = y
		}
	}
	if r.roles[x-1] == syncing {
		return last
	}
	return 0
}

func (r *record) writes(x uint8) bool { return r.roles[x-1] >= joining }

// message is the state that a replica reports to its neighbours in an epoch. It only grows within
// an epoch, so a delayed, lost or duplicated message carries no more information than the newest
// one. The model therefore needs no message queues.
type message struct {
	log    history // the prefix that is known to match the head's log
	saved  uint8   // the number of those entries that are durable
	commit uint8
}

// replica is one member of the chain. Its log indexes are numbers of entries.
type replica struct {
	epoch    uint8 // the latest epoch in which it was active or was fenced
	active   bool
	log      history // the accepted entries
	disk     history // the durable entries
	verified uint8
	commit   uint8
}

// applied returns how many entries are committed and saved.
func (r *replica) applied() uint8 { return min(r.commit, common(r.disk, r.log)) }

// effective reports whether the replica has applied the entry that configures its epoch.
func (r *replica) effective() bool {
	for n := r.applied(); n > 0; n-- {
		if what := r.log.what(n); what >= configures {
			return what-configures >= r.epoch
		}
	}
	return r.epoch == 1
}

// state is one state of the whole chain. The search deduplicates equal states, so fields that no
// longer matter must be zeroed.
type state struct {
	records  [maxEpochs]record // indexed by epoch - 1
	latest   uint8             // the latest epoch
	replicas [size]replica
	past     [maxEpochs][size]message // each replica's last message in the epochs that it has left
	// leases holds the epoch that each replica was in when its node requested its lease, or 0 if it
	// has no lease.
	leases    [size]uint8
	committed history // every entry that any replica has ever committed
	written   uint8
	crashes   uint8
	seals     uint8
	broken    invariant
}

const maxEpochs = 5

// invariant is the name of an invariant in chain.qnt.
type invariant string

func (s *state) record(epoch uint8) *record { return &s.records[epoch-1] }

func (s *state) replica(x uint8) *replica { return &s.replicas[x-1] }

// lastMessage returns the latest message that replica x has sent in an epoch.
func (s *state) lastMessage(epoch, x uint8) message {
	r := s.replica(x)
	if r.epoch != epoch || !r.active {
		return s.past[epoch-1][x-1]
	}
	return s.currentMessage(x)
}

// currentMessage returns the message that an active replica would send.
func (s *state) currentMessage(x uint8) message {
	r := s.replica(x)
	verified := r.verified
	if omit("forward-unverified") {
		verified = r.log.length()
	}
	return message{r.log.upTo(verified), min(r.verified, common(r.disk, r.log)), r.commit}
}

// leave makes a replica inactive, and retains its last message of the epoch.
func (s *state) leave(x uint8) {
	if r := s.replica(x); r.active {
		s.past[r.epoch-1][x-1] = s.currentMessage(x)
		r.active, r.verified = false, 0
	}
}

// end returns the index of the seal in a replica's log, or 0 if there is none. Entries after the
// seal are void.
func (s *state) end(x uint8) uint8 {
	r := s.replica(x)
	for n := s.record(r.epoch).after + 1; n <= r.log.length(); n++ {
		if r.log.what(n) == seal {
			return n
		}
	}
	return 0
}

// sealed reports whether a replica has applied the seal of its log.
func (s *state) sealed(x uint8) bool {
	end := s.end(x)
	return end != 0 && s.replica(x).applied() >= end
}

// commit raises the commit index of replica x to n, but not beyond the end of its log.
func (s *state) commit(x, n uint8) {
	r := s.replica(x)
	if end := s.end(x); end != 0 {
		n = min(n, end)
	}
	if n = min(n, r.log.length()); n <= r.commit {
		return
	}
	r.commit = n
	if log := r.log.upTo(n); common(log, s.committed) < min(n, s.committed.length()) {
		s.broken = "agreement"
	} else if n > s.committed.length() {
		s.committed = log
	}
}

// install moves a replica to an epoch, in the role that the epoch's record assigns to it.
func (s *state) install(x, epoch uint8) {
	r, to := s.replica(x), s.record(epoch)
	led := r.active && s.record(r.epoch).path[0] == x && s.record(r.epoch).term == to.term
	s.leave(x)
	if from := to.after; from > s.record(r.epoch).after {
		r.log = r.log.upTo(min(from, r.applied())) // the old protocol's log ends here
		r.disk = r.log
	}
	r.commit = min(r.commit, r.log.length())
	r.epoch, r.verified = epoch, r.commit
	r.active = to.roles[x-1] != out
	if to.path[0] != x {
		return
	}
	if to.term != epoch && !led && !omit("head-keeps-term") {
		r.active, r.verified = false, 0
		return
	}
	r.log = r.log.with(entry(to.term, configures+epoch))
	r.verified = r.log.length()
}

// leased reports whether a replica has a lease that is valid in its current epoch.
func (s *state) leased(x uint8) bool {
	l := s.leases[x-1]
	return l != 0 && (l == s.replica(x).epoch || omit("lease-of-old-report"))
}

// check returns the invariant that the state violates, or "" if all hold.
func (s *state) check() invariant {
	all := s.committed.length()
	for x := uint8(1); x <= size; x++ {
		r := s.replica(x)
		if s.record(s.latest).roles[x-1] == serving && common(r.disk, s.committed) < all {
			return "servingHoldCommitted"
		}
		if !r.active || s.sealed(x) {
			continue
		}
		in := s.record(r.epoch)
		if in.roles[x-1] == serving && s.leased(x) && (r.log.length() == r.applied() || omit("tail-query-skipped")) &&
			r.applied() < all {
			return "cleanReadsAreNewest"
		}
		if in.tail() == x && (s.leased(x) || omit("tail-without-lease")) &&
			(r.effective() || omit("tail-answers-early")) && r.commit < all {
			return "tailKnowsCommitted"
		}
		readIndex := r.log.length()
		if omit("head-commit") {
			readIndex = r.commit
		}
		if in.path[0] == x && s.leased(x) && s.end(x) == 0 && readIndex < all {
			return "headPromisesHold"
		}
	}
	return s.broken
}
