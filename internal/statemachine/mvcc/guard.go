package mvcc

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// Guard is a condition that is attached to an event. It consists of comparisons on the keys of one
// keyspace. The event is delivered to consumer groups only if all comparisons are true when the
// event falls due.
type Guard struct {
	Keyspace base.KeyspaceID
	Compares []Compare // each on a single key, or on a span with an explicit end key
}

// MaxGuardCompares is the maximum number of compares in a guard.
const MaxGuardCompares = 16

const guardFormat = 1

// Append appends the encoding of the guard, as it is stored in an event:
//  1. A format version.
//  2. The keyspace ID. It always takes 8 bytes, so that MoveGuard can replace it in place.
//  3. For each compare: the user key, the end key (empty for a single key), the target, the
//     relation and the operand.
func (g *Guard) Append(b []byte) []byte {
	b = binary.BigEndian.AppendUint64(append(b, guardFormat), uint64(g.Keyspace))
	return codec.AppendList(b, g.Compares, func(b []byte, c *Compare) []byte {
		end := keys.UserKey(c.Span.End)
		if c.Span.IsPoint() {
			end = nil
		}
		b = codec.AppendBytes(codec.AppendBytes(b, keys.UserKey(c.Span.Start)), end)
		if b = append(b, byte(c.Target), byte(c.Relation)); c.Target == TargetValue {
			return codec.AppendBytes(b, c.Value)
		}
		return binary.AppendVarint(b, c.Number)
	})
}

// DecodeGuard decodes a guard. The values in its compares alias b.
func DecodeGuard(b []byte) (*Guard, error) {
	r := codec.NewReader(b)
	r.Format(guardFormat, "a guard")
	g := &Guard{}
	if id := r.Take(8); len(id) == 8 {
		g.Keyspace = base.KeyspaceID(binary.BigEndian.Uint64(id))
	}
	g.Compares = codec.List(&r, 5, func(r *codec.Reader, c *Compare) {
		key, end := r.Bytes(), r.Bytes()
		if c.Span = base.PointSpan(keys.User(g.Keyspace, key)); len(end) > 0 {
			if c.Span = keys.UserSpan(g.Keyspace, key, end); c.Span.IsPoint() {
				r.Fail("a compare encodes a single key as a span")
			}
		}
		if c.Target, c.Relation = Target(r.Byte()), Relation(r.Byte()); c.Target > TargetLease ||
			c.Relation > NotEqual {
			r.Fail("a compare has an unknown target (%d) or relation (%d)", c.Target, c.Relation)
		}
		if c.Target == TargetValue {
			c.Value = r.Bytes()
		} else {
			c.Number = r.Varint()
		}
	})
	if n := len(g.Compares); n == 0 || n > MaxGuardCompares {
		r.Fail("a guard has %d compares, but must have between 1 and %d", n, MaxGuardCompares)
	}
	return g, r.End("a guard")
}

// MoveGuard replaces the keyspace ID in the encoded guard b, in place. The new ID is to(oldID).
func MoveGuard(b []byte, to func(base.KeyspaceID) base.KeyspaceID) {
	const at = 1 // offset of the keyspace ID, after the format version
	if len(b) >= at+8 {
		binary.BigEndian.PutUint64(b[at:], uint64(to(base.KeyspaceID(binary.BigEndian.Uint64(b[at:])))))
	}
}
