package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// keyedPrefix returns the common prefix of an ordering key's entries in the key index.
func (p *partition) keyedPrefix(key []byte) []byte {
	p.buf = append(keys.AppendOrdered(p.prefix(keys.FamilyKeyIndex), uint64(len(key))), key...)
	return p.buf
}

func (p *partition) keyedKey(key []byte, seq uint64) []byte {
	p.buf = keys.AppendOrdered(p.keyedPrefix(key), seq)
	return p.buf
}

func appendKeyed(b []byte, dueMS int64) []byte {
	return codec.AppendNumbers(append(b, keyedFormat), uint64(dueMS))
}

// lastOf returns the sequence number of the last event that has the given ordering key, or -1 if
// there is no such event. It uses the index by ordering key.
func (p *partition) lastOf(r storage.Reader, key []byte) (seq int64, err error) {
	lower := append([]byte(nil), p.keyedPrefix(key)...)
	it, err := r.NewIter(lower, base.PrefixEnd(lower))
	if err != nil {
		return 0, err
	}
	defer closeInto(&err, it)
	if !it.Last() {
		return -1, it.Error()
	}
	last, _, err := keys.DecodeOrdered(it.Key()[len(lower):])
	if err != nil {
		return 0, fault.Wrap(fault.Corrupt, err, "cannot decode an entry of the ordering key index of partition %v",
			p.id)
	}
	return int64(last), nil
}
