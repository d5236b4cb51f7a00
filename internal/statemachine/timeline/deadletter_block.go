package timeline

import (
	"bytes"
	"cmp"
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// In an ordered group, a dead letter blocks its ordering key, unless its handler gave up. Otherwise
// an outage would let later events overtake it, and its retry would then undo their effects.
//
// Each block is a record that maps the hash of the key and the event's position to the number of
// the letter. A block ends as soon as the group will receive its event again, because an unfinished
// event holds back the later ones of its key anyway. Only creating a block depends on the feature
// level, so a restored range whose level lags can still end one.

// byBlockedKey follows byEvent in the keys of blocks.
const byBlockedKey = 0xfe

// GroupKey identifies an ordering key of a group in one partition.
type GroupKey struct {
	GroupPartition
	KeyHash uint64
}

// block is the record of a dead letter that blocks its key.
type block struct {
	keyHash  uint64
	position base.Position
	letter   uint64
}

func blockOf(d *DeadLetter) block {
	return block{keyHash: KeyHash(d.Event.OrderingKey), position: d.Event.Position, letter: d.Number}
}

func (p *partition) blocksPrefix(g base.GroupID) []byte {
	p.buf = append(p.groupPrefix(keys.FamilyDead, g), byEvent, byBlockedKey)
	return p.buf
}

func (p *partition) blocksOfKeyPrefix(g base.GroupID, keyHash uint64) []byte {
	p.buf = binary.BigEndian.AppendUint64(p.blocksPrefix(g), keyHash)
	return p.buf
}

func (p *partition) blockKey(g base.GroupID, b block) []byte {
	p.buf = keys.AppendPosition(p.blocksOfKeyPrefix(g, b.keyHash), b.position)
	return p.buf
}

// isBlock reports whether a key of keys.FamilyDead, without its group ID, is a blockKey.
func isBlock(rest []byte) bool {
	return len(rest) == 2+retryIndexSuffix && rest[0] == byEvent && rest[1] == byBlockedKey
}

// KeyBlocked reports whether a dead letter blocks the ordering key with the given hash. It reads
// nothing if the group has no blocked keys.
func KeyBlocked(r storage.Reader, id base.PartitionID, g *Group, keyHash uint64) (bool, error) {
	if g.BlockedKeys == 0 || keyHash == 0 {
		return false, nil
	}
	first, err := firstUnder(r, newPartition(id).blocksOfKeyPrefix(g.Group, keyHash))
	return first != nil, err
}

// BlockedKeys caches KeyBlocked during one scan, which can pass thousands of the same key's events.
type BlockedKeys struct {
	r     storage.Reader
	id    base.PartitionID
	g     *Group
	known map[uint64]bool
	err   error
}

// NewBlockedKeys returns an empty cache for a group.
func NewBlockedKeys(r storage.Reader, id base.PartitionID, g *Group) *BlockedKeys {
	return &BlockedKeys{r: r, id: id, g: g, known: map[uint64]bool{}}
}

// Has reports whether a key is blocked. After a failed read, it returns true for every key.
func (b *BlockedKeys) Has(keyHash uint64) bool {
	if b.g.BlockedKeys == 0 {
		return false
	}
	if _, known := b.known[keyHash]; !known && b.err == nil {
		b.known[keyHash], b.err = KeyBlocked(b.r, b.id, b.g, keyHash)
	}
	return b.known[keyHash] || b.err != nil
}

// Err returns the error of the first failed read.
func (b *BlockedKeys) Err() error { return b.err }

// blocksKey reports whether a dead letter blocks its key.
func (p *partition) blocksKey(r storage.Reader, g *Group, d *DeadLetter) (bool, error) {
	if g.BlockedKeys == 0 {
		return false, nil
	}
	value, ok, err := r.Get(p.blockKey(g.Group, blockOf(d)))
	if err != nil || !ok {
		return false, err
	}
	// An event that was replayed can have several letters, of which only the last can block.
	return bytes.Equal(value, binary.BigEndian.AppendUint64(nil, d.Number)), nil
}

// markBlocking sets DeadLetter.BlocksKey in letters that were read for a user.
func (p *partition) markBlocking(r storage.Reader, id base.GroupID, letters []DeadLetter) error {
	g, _, err := p.readGroup(r, id)
	if err != nil {
		return err
	}
	for i := range letters {
		letters[i].BlocksKey, err = p.blocksKey(r, &g, &letters[i])
		if err != nil {
			return err
		}
	}
	return nil
}

// addBlock makes a new dead letter block its key, if it should.
func (s *settler) addBlock(d *DeadLetter) error {
	if !s.rules.deadLettersBlock || s.g.Policy.Mode != Ordered || d.Reason == DeadByRequest {
		return nil
	}
	b := blockOf(d)
	if b.keyHash == 0 || d.Event.Flags.Withdrawn() {
		return nil
	}
	wasBlocked, err := KeyBlocked(s.v, s.p.id, &s.g, b.keyHash)
	if err != nil {
		return err
	}
	if !wasBlocked {
		s.g.BlockedKeys++
	}
	return s.v.Set(s.p.blockKey(s.g.Group, b), binary.BigEndian.AppendUint64(nil, b.letter))
}

// removeBlock deletes an existing block. The caller must write the record of g.
func (p *partition) removeBlock(env Env, g *Group, b block) error {
	if err := env.v.Delete(p.blockKey(g.Group, b)); err != nil {
		return err
	}
	stillBlocked, err := KeyBlocked(env.v, p.id, g, b.keyHash)
	if err != nil || stillBlocked {
		return err
	}
	g.BlockedKeys--
	if env.unblocked != nil {
		*env.unblocked = append(*env.unblocked, GroupKey{GroupPartition{p.id, g.Group}, b.keyHash})
	}
	return nil
}

// unblockLetter ends the block of a dead letter, if it has one.
func (p *partition) unblockLetter(env Env, g *Group, d *DeadLetter) error {
	blocks, err := p.blocksKey(env.v, g, d)
	if err != nil || !blocks {
		return err
	}
	return p.removeBlock(env, g, blockOf(d))
}

// unblockEvent ends the block of whichever dead letter holds an event, if there is one.
func (p *partition) unblockEvent(env Env, g *Group, e *Event) error {
	if g.BlockedKeys == 0 {
		return nil
	}
	b := block{keyHash: KeyHash(e.OrderingKey), position: e.Position}
	_, exists, err := env.v.Get(p.blockKey(g.Group, b))
	if err != nil || !exists {
		return err
	}
	return p.removeBlock(env, g, b)
}

// unblockCopies ends the block of an event that is being cancelled. It must precede cancelCopies.
func (s *settler) unblockCopies(pos base.Position) error {
	if s.g.BlockedKeys == 0 {
		return nil
	}
	return s.p.eachCopy(s.v, &s.g, pos, func(d *DeadLetter) error { return s.p.unblockLetter(s.Env, &s.g, d) })
}

// unblockAfterCursor ends the blocks of the events that a reset delivers again.
func (p *partition) unblockAfterCursor(env Env, g *Group) (err error) {
	if g.BlockedKeys == 0 {
		return nil
	}
	env.unblocked = nil // The new generation makes the leader start afresh.
	lower := bytes.Clone(p.blocksPrefix(g.Group))
	scanErr := scanRetryIndex(env.v, lower, base.PrefixEnd(lower), func(key uint64, pos base.Position, _ uint64) bool {
		if pos.Compare(g.Cursor) > 0 {
			err = p.removeBlock(env, g, block{keyHash: key, position: pos})
		}
		return err == nil
	})
	return cmp.Or(err, scanErr)
}

// unblockAll ends the blocks of a group that is no longer ordered. They must not return with that
// mode, because later events will have overtaken their letters by then.
func (p *partition) unblockAll(v storage.View, g *Group) error {
	if g.BlockedKeys == 0 {
		return nil
	}
	g.BlockedKeys = 0
	lower := bytes.Clone(p.blocksPrefix(g.Group))
	return v.DeleteRange(lower, base.PrefixEnd(lower))
}
