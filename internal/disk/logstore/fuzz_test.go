package logstore

import (
	"reflect"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Every value has a checksum. The test corrects it, so that the fuzzer reaches the parser.
func FuzzDecodeRecords(f *testing.F) {
	entry := appendEntry(nil, &base.Entry{Term: 300, Type: base.EntryCommand, Data: []byte("data")})
	f.Add(appendEntryKey(nil, 7, 42), entry)
	f.Add(appendRecord(nil, 7, recordHard), append(appendNumbers(nil, 5, 1<<40), 1, 2))
	f.Add(appendRecord(nil, 7, recordTruncated), appendNumbers(nil, 9, 3))
	f.Add(appendRecord(nil, 7, recordProtocolEpoch),
		(&ProtocolEpoch{
			Protocol: base.ProtocolChain, Configuration: replication.Configuration{Epoch: 300, Term: 7},
		}).append(nil))
	f.Add([]byte{keyNode}, []byte(`{"node":1}`))
	f.Fuzz(func(t *testing.T, key, body []byte) {
		if _, err := (&Log{r: 7}).entryIndex(key); err != nil && fault.KindOf(err) != fault.Corrupt {
			t.Errorf("key %x: %v", key, err)
		}
		if _, ok := verifyChecksum(key, body); ok && len(body) < 4 {
			t.Errorf("%x passes for sealed", body)
		}
		value := setChecksum(key, append(newValue(nil), body...))
		e, err := decodeEntry(7, 42, key, value)
		if err == nil {
			var again base.Entry
			again, err = decodeEntry(7, 42, key, setChecksum(key, appendEntry(newValue(nil), &e)))
			if err != nil || !reflect.DeepEqual(again, e) {
				t.Errorf("%x is %+v, then %+v, %v", body, e, again, err)
			}
		} else if fault.KindOf(err) != fault.Corrupt {
			t.Errorf("entry: %v", err)
		}
		hs, err := decodeHard(7, key, value)
		if err == nil {
			var again replication.HardState
			again, err = decodeHard(7, key,
				setChecksum(key, codec.AppendBytes(appendNumbers(newValue(nil), hs.Term, hs.Commit), hs.Body)))
			if err != nil || again != hs {
				t.Errorf("%x is %+v, then %+v, %v", body, hs, again, err)
			}
		} else if fault.KindOf(err) != fault.Corrupt {
			t.Errorf("hard state: %v", err)
		}
		life, err := decodeProtocolEpoch(7, key, value)
		if err == nil {
			var again *ProtocolEpoch
			again, err = decodeProtocolEpoch(7, key, setChecksum(key, life.append(newValue(nil))))
			if err != nil || !reflect.DeepEqual(again, life) {
				t.Errorf("%x is %+v, then %+v, %v", body, life, again, err)
			}
		} else if fault.KindOf(err) != fault.Corrupt {
			t.Errorf("life: %v", err)
		}
		var index, term uint64
		if err := decodeNumbers(7, "mark", key, value, &index, &term); err != nil &&
			fault.KindOf(err) != fault.Corrupt {
			t.Errorf("mark: %v", err)
		}
		value[0] ^= 1
		if _, ok := verifyChecksum(key, value); ok {
			t.Error("a wrong checksum passes")
		}
	})
}
