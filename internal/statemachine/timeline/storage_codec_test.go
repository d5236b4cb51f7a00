package timeline

import (
	"bytes"
	"encoding/hex"
	"errors"
	"math"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/fuzztest"
	"github.com/almanacdb/almanac/internal/test/property"
)

var testPartition = base.PartitionID{Topic: 7, Partition: 3}

// records decodes bytes as each kind of record.
var records = map[string]func([]byte) error{
	"event": func(b []byte) error {
		_, err := decodeEvent(base.Position{DueMS: 5, Seq: 9}, b)
		return err
	},
	"flags":     func(b []byte) error { _, err := eventFlags(base.Position{}, b); return err },
	"meta":      func(b []byte) error { _, err := decodeMeta(testPartition, b); return err },
	"id":        func(b []byte) error { _, err := decodeID(testPartition, b); return err },
	"request":   func(b []byte) error { _, err := decodePublishResults(testPartition, nil, 1, b); return err },
	"group":     func(b []byte) error { _, err := decodeGroup(testPartition, 4, b); return err },
	"milestone": func(b []byte) error { _, err := decodeCheckpoint(testPartition, b); return err },
	"retry":     func(b []byte) error { _, err := decodeRetry(testPartition, base.Position{}, b); return err },
	"dead":      func(b []byte) error { _, err := decodeDead(testPartition, 4, b); return err },
	"moved":     func(b []byte) error { _, err := decodeMoved(testPartition, b); return err },
	"copies":    func(b []byte) error { _, err := decodeCopies(testPartition, b); return err },
}

func fullGroup() *Group {
	return &Group{
		Start: StartLatest, Generation: 6, Cursor: base.Position{DueMS: 5, Seq: 9}, Acked: 129, Retrying: 2, Dead: 3,
		NextDead: 4, DeadBytes: 5, Dropped: 6,
		Policy: Policy{Version: 1, Paused: true, DeadRetentionMS: 8}.WithDefaults(),
	}
}

func fullRetry() *Retry {
	return &Retry{Deliveries: 3, Failures: 2, NotBeforeMS: 300, KeyHash: 5, Error: "e", Event: "v", Replayed: true}
}

func fullDead() []byte {
	return appendDead(nil, &DeadLetter{Deliveries: 3, Failures: 2, Reason: DeadAttempts, DiedMS: 300, Error: "e"},
		base.Position{DueMS: 5, Seq: 9}, appendEvent(nil, &Event{Revision: 1}))
}

func fullEvent() *Event {
	return &Event{Revision: 0x102,
		MessageID: "id", OrderingKey: []byte("key"),
		Headers: []Header{{Name: "a", Value: []byte("1")}, {Name: "b"}},
		Payload: []byte("payload"),
	}
}

// These golden bytes are the on-disk format, and must never change.
func TestRecordsOnDisk(t *testing.T) {
	tests := []struct {
		record, want string
		got          []byte
	}{
		{"event", "010000" + "8202" + "026964" + "036b6579" + "02" + "01610131" + "016200" + "077061796c6f6164",
			appendEvent(nil, fullEvent())},
		{"event", "010000" + "01" + "00000000", appendEvent(nil, &Event{Revision: 1})},
		{"event", "0101" + "01d00f05" + "01" + "00000000", appendEvent(nil, movedEvent())},
		{"meta", "01" + "03" + "07" + "818002" + "02ac0201" + "030401" + "0a" + "09",
			appendMeta(nil, &Stats{
				NextSeq: 3, Minute: 7, Buckets: buckets{0x8001}, Sum: Sum{2, 300, 1}, Gone: Sum{3, 4, 1},
				Floor: pos(5, 9),
			})},
		{"meta", "02" + "04" + "03" + "00" + "01" + "000000" + "000000" + "0000",
			appendMeta(nil, &Stats{NextSeq: 3, Buckets: buckets{1, 4}})},
		{"id", "02" + "ac02" + "0a" + "09" + "00" + "07" + "08" + "01", appendID(nil, cancelledID())},
		{"id", "02" + "ac02" + "0a" + "09" + "00" + "00" + "00" + "02",
			appendID(nil, &takenID{freeMS: 300, located: cancelledID().located, described: true, expires: true})},
		{"request", "01" + "02" + "d00f" + "05" + "00", appendPublishResults(nil, []Published{known(1000, 5)})},
		{"id", "01" + "ac02" + "0a" + "09" + "00",
			appendID(nil, &takenID{freeMS: 300, located: located{pos(5, 9), pos(5, 9)}})},
		{"id", "01" + "ac02" + "0a" + "09" + "010607",
			appendID(nil, &takenID{freeMS: 300, located: located{pos(5, 9), pos(3, 7)}})},
		{"group", "01" + "02" + "06" + "0a" + "09" + "8101" + "02" + "03" + "04" + "05" + "06" +
			"01" + "01" + "e0d403" + "05" + "14" + "d00f" + "c0cf24" + "904e" + "904e" + "01" + "10",
			appendGroup(nil, fullGroup())},
		{"group", "0100", appendGroup(nil, &Group{})}, // deleted
		{"moved", "01" + "0a" + "09", appendMoved(nil, pos(5, 9))},
		{"copies", "01" + "02" + "03" + "ac02", appendCopies(nil, []uint64{3, 300})},
		{"milestone", "01" + "03" + "ac02" + "01", appendCheckpoint(nil, Sum{3, 300, 1})},
		{"retry", "01" + "03" + "02" + "ac02" + "05" + "0165" + "0176" + "01", appendRetry(nil, fullRetry())},
		{"dead", "01" + "0a" + "09" + "03" + "02" + "01" + "ac02" + "0165" + "08" + "010000" + "01" + "00000000",
			fullDead()},
	}
	for _, tt := range tests {
		if got := hex.EncodeToString(tt.got); got != tt.want {
			t.Errorf("%s is\n%s on disk, want\n%s", tt.record, got, tt.want)
		}
		if err := records[tt.record](tt.got); err != nil {
			t.Errorf("%s: %v", tt.record, err)
		}
	}
}

// The keys on disk must never change either. They start with the family and the partition's key.
func TestKeysOnDisk(t *testing.T) {
	const partition = "0301070103" + "0001"
	p, at := newPartition(testPartition), pos(5, 9)
	for want, key := range map[string][]byte{
		"20" + partition: bytes.Clone(p.metaKey()),
		"21" + partition + "0000000000000005" + "0000000000000009":          bytes.Clone(p.eventKey(at)),
		"22" + partition + "02" + "02012c" + "6964":                         bytes.Clone(p.idKey(bucket{2, 300}, jobName{id: "id"})),
		"23" + partition + "0107":                                           bytes.Clone(p.movedKey(7)),
		"24" + partition + "0104":                                           bytes.Clone(p.groupKey(4)),
		"25" + partition + "0104" + "0000000000000005" + "0000000000000009": bytes.Clone(p.ackedKey(4, at)),
		"26" + partition + "0104" + "0000000000000005" + "0000000000000009": bytes.Clone(p.retryKey(4, at)),
		"27" + partition + "0104" + "02012c":                                bytes.Clone(p.deadKey(4, 300)),
		"27" + partition + "0104" + "ff" + "0107":                           bytes.Clone(p.copiesKey(4, 7)),
		"2b" + partition + "02012c":                                         bytes.Clone(p.minuteKey(300)),
		"2c" + partition + "0000000000000005" + "0000000000000009":          bytes.Clone(p.checkpointKey(at)),
		"2d" + partition + "0103" + "6b6579" + "0107":                       bytes.Clone(p.keyedKey([]byte("key"), 7)),
	} {
		if got := hex.EncodeToString(key); got != want {
			t.Errorf("a key is\n%s on disk, want\n%s", got, want)
		}
	}
}

func TestDecodersReportMalformedRecordsAsCorrupt(t *testing.T) {
	good := map[string][]byte{
		"event":   appendEvent(nil, fullEvent()),
		"meta":    appendMeta(nil, &Stats{NextSeq: 300, Sum: Sum{Events: 2, Bytes: 1 << 30}}),
		"request": appendPublishResults(nil, []Published{made(5, 9)}),
		"id":      appendID(nil, &takenID{freeMS: 300, located: located{pos(5, 9), pos(3, 7)}}),
		"group":   appendGroup(nil, fullGroup()),
		"retry":   appendRetry(nil, fullRetry()),
		"dead":    fullDead(),
		"moved":   appendMoved(nil, pos(5, 9)),
		"copies":  appendCopies(nil, []uint64{3, 300}),
	}
	isCorrupt := func(err error) bool { return errors.Is(err, fault.New(fault.Corrupt, "")) }
	for name, b := range good {
		decode := records[name]
		for n := range b {
			if !isCorrupt(decode(b[:n])) {
				t.Errorf("%s cut to %d bytes is not corrupt", name, n)
			}
		}
		if !isCorrupt(decode(append(b[:len(b):len(b)], 0))) {
			t.Errorf("%s with a byte left over is not corrupt", name)
		}
		newer := append([]byte{b[0] + 1}, b[1:]...)
		if !isCorrupt(decode(newer)) {
			t.Errorf("%s of an unknown format version is not corrupt", name)
		}
		if name == "meta" || name == "group" {
			// The last number in a longer form: equal records must have equal bytes.
			long := append(b[:len(b)-1:len(b)-1], b[len(b)-1]|0x80, 0)
			if !isCorrupt(decode(long)) {
				t.Errorf("%s with a padded number is not corrupt", name)
			}
		}
		for i := range b {
			for bit := range 8 {
				flipped := append([]byte(nil), b...)
				flipped[i] ^= 1 << bit
				if err := decode(flipped); err != nil && !isCorrupt(err) {
					t.Errorf("%s with bit %d.%d flipped: %v", name, i, bit, err)
				}
			}
		}
	}
}

func TestDecodersSurviveArbitraryBytes(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		b := rapid.SliceOfN(rapid.Byte(), 0, 64).Draw(t, "bytes")
		if len(b) > 0 && rapid.Bool().Draw(t, "known version") {
			b[0] = 1
		}
		for name, decode := range records {
			if err := decode(b); err != nil && fault.KindOf(err) != fault.Corrupt {
				t.Fatalf("%s: %v", name, err)
			}
		}
	})
}

// A corrupt length or count must be rejected before any memory is allocated for it.
func TestHugeLengthsAllocateNothing(t *testing.T) {
	huge := []byte{0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f}
	head := appendEvent(nil, &Event{Revision: 1})[:4]
	for name, b := range map[string][]byte{
		"message id":   append(head[:4:4], huge...),
		"header count": append(append(head[:4:4], 0, 0), huge...),
		"64 GiB":       append(append(head[:4:4], 0, 0), 0x80, 0x80, 0x80, 0x80, 0x80, 0x02),
	} {
		fuzztest.Bounded(t, len(b), func() {
			if _, err := decodeEvent(base.Position{}, b); err == nil {
				t.Errorf("%s: decoded", name)
			}
		})
	}
}

func TestEventRoundTrip(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		e := drawEvent(t)
		revision := base.Timestamp(rapid.Uint64().Draw(t, "revision"))
		pos := base.Position{
			DueMS: rapid.Int64Min(0).Draw(t, "due"),
			Seq:   rapid.Uint64().Draw(t, "seq"),
		}
		want := Event{
			Position: pos, Handle: pos, Revision: revision, MessageID: e.MessageID,
			OrderingKey: e.OrderingKey, Headers: e.Headers, Payload: e.Payload,
		}
		if pos.Seq > 0 && rapid.Bool().Draw(t, "moved") {
			want.Handle = base.Position{
				DueMS: rapid.Int64Min(0).Draw(t, "first due"), Seq: rapid.Uint64Max(pos.Seq-1).Draw(t, "first seq"),
			}
		}
		b := appendEvent(nil, &want)
		got, err := decodeEvent(pos, b)
		if err != nil {
			t.Fatal(err)
		}
		wantSameEvent(t, got, want)
		flags, err := eventFlags(pos, b)
		if err != nil || flags != 0 {
			t.Fatalf("flags %v, %v", flags, err)
		}
	})
}

func movedEvent() *Event {
	return &Event{Position: pos(5000, 9), Handle: pos(1000, 5), Revision: 1, Flags: FlagCancelled}
}

// A moved event keeps its handle, and every event its flags.
func TestMovedEvent(t *testing.T) {
	b := appendEvent(nil, movedEvent())
	e, err := decodeEvent(pos(5000, 9), b)
	if err != nil || e.Handle != pos(1000, 5) || e.Flags != FlagCancelled {
		t.Fatalf("got %+v, %v", e, err)
	}
	if _, err := decodeEvent(pos(1000, 5), b); fault.KindOf(err) != fault.Corrupt {
		t.Fatalf("one that moved to where it was gives %v", err)
	}
}

func TestGroupRoundTrip(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		g := Group{
			Group:      base.GroupID(rapid.Uint64().Draw(t, "id")),
			Start:      StartRule(rapid.ByteRange(1, attemptsFlag-1).Draw(t, "start")),
			KeptBytes:  rapid.Uint64().Draw(t, "kept"),
			Indexed:    rapid.Bool().Draw(t, "indexed"),
			Generation: rapid.Uint64().Draw(t, "generation"),
			Cursor: base.Position{
				DueMS: rapid.Int64Range(0, math.MaxInt64).Draw(t, "due"),
				Seq:   rapid.Uint64().Draw(t, "seq"),
			},
			Acked: rapid.Uint32().Draw(t, "acked"), Retrying: rapid.Uint32().Draw(t, "retrying"),
			Dead: rapid.Uint64().Draw(t, "dead"), NextDead: rapid.Uint64().Draw(t, "next"), Policy: drawPolicy(t),
		}
		got, err := decodeGroup(testPartition, g.Group, appendGroup(nil, &g))
		if err != nil || got != g {
			t.Fatalf("got %+v, %v; want %+v", got, err, g)
		}
	})
}

func cancelledID() *takenID {
	return &takenID{
		freeMS: 300, located: located{pos(5, 9), pos(5, 9)}, described: true, enqueue: enqueue{7, 8}, cancelled: true,
	}
}
