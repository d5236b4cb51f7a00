package catalogue

import (
	"encoding/hex"
	"reflect"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/fuzztest"
	"github.com/almanacdb/almanac/internal/test/property"
)

// These bytes are stored on disk. They must not change unless the table's format version does.
func TestRecordsOnDisk(t *testing.T) {
	user := keys.UserSpan(base.DefaultKeyspace, []byte("a"), []byte("m"))
	for name, tt := range map[string]struct {
		got  []byte
		want string
	}{
		"cluster": {ClusterTable.Encode(&Cluster{ID: base.ClusterID{1, 15: 2}}),
			"01" + "01000000000000000000000000000002"},
		"counters": {CounterTable.Encode(&Counters{Node: 4, Range: 300, Topic: 2, Group: 1}),
			"01" + "04" + "ac02" + "02" + "01"},
		"keyspace": {KeyspaceTable.Encode(&Keyspace{
			ID: 2, Name: "default", Protocol: base.ProtocolRaft, Replicas: 3, SplitBytes: 300,
			Domains: Domains{"a=b", ""},
		}),
			"03" + "02" + "0764656661756c74" + "01" + "06" + "ac02" + "03613d62" + "00"},
		"limited keyspace": {KeyspaceTable.Encode(&Keyspace{
			ID: 7, Name: "k", Protocol: base.ProtocolRaft, History: HistoryAuto,
		}),
			"03" + "07" + "016b" + "01" + "00" + "00" + "00" + "00" + "01"},
		"keyspace with a longer history than before": {KeyspaceTable.Encode(&Keyspace{
			ID: 7, Name: "k", Protocol: base.ProtocolRaft, SinceMS: 300,
		}),
			"03" + "07" + "016b" + "01" + "00" + "00" + "00" + "00" + "00" + "ac02"},
		"full keyspace": {KeyspaceTable.Encode(&Keyspace{
			ID: 7, Name: "k", Protocol: base.ProtocolRaft, QuotaBytes: 9, FullBytes: 300,
		}),
			"03" + "07" + "016b" + "01" + "00" + "00" + "00" + "00" + "00" + "00" + "09" + "ac02"},
		"horizon": {GCThresholdTable.Encode(&GCThreshold{At: 300}), "01" + "ac02"},
		"topic": {TopicTable.Encode(&Topic{ID: 3, Name: "t", Partitions: 16, Replicas: 3, Protocol: base.ProtocolRaft,
			Domains: Domains{"", "a=b"},
			Limits: base.TopicPolicy{Version: 2, MaxEventBytes: 300, MaxHorizonMS: 5, DedupWindowMS: base.WhilePending,
				KeyIndex:    true,
				RetentionMS: 1000, RetentionBytes: 7, RetentionHard: true, QuotaBytes: 8, RateEvents: 9, RateBytes: 10},
			Known: LimitsUnknown}),
			"03" + "03" + "0174" + "10" + "06" + "01" + "00" + "03613d62" + "02ac020a01" + "01" + "d00f" + "07" + "01" +
				"08090a00" + "01"},
		"group": {GroupTable.Encode(&Group{
			ID: 5, Topic: 3, Name: "g", Start: timeline.Start{Rule: 2},
			Policy: timeline.Policy{Version: 1}.WithDefaults(), Ready: true,
		}),
			"02" + "05" + "03" + "0167" + "020000" + "01" + "01" + "e0d403" + "05" + "14" + "d00f" + "c0cf24" + "904e" +
				"904e" + "00" + "00" + "01" + "00"},
		"setting": {SettingTable.Encode(&Setting{Name: "a", Value: "b"}), "01" + "0161" + "0162"},
		"move": {MoveTable.Encode(&Move{Range: 300, From: 1, To: 2, Position: 3}),
			"02" + "ac02" + "01" + "02" + "03"},
		"merge": {MergeTable.Encode(&Merge{Left: 300, Right: 2, LeftEpoch: 3, RightEpoch: 4, Requested: true}),
			"01" + "ac02" + "02" + "03" + "04" + "01"},
		"automatic boundary": {AutomaticTable.Encode(&Automatic{}), "01"},
		"deletion":           {DeletionTable.Encode(&Deletion{Keyspace: 300, Topic: 1}), "01" + "ac02" + "01"},
		"drain":              {DrainTable.Encode(&Drain{Node: 300, OnlyLeaders: true}), "01" + "ac02" + "01"},
		"node": {NodeTable.Encode(&Node{base.NodeDescriptor{Node: 1, Address: "a:1", Peer: "a:2", HTTP: "a:3",
			Version:  "v1",
			Instance: 7, Incarnation: base.Incarnation{Directory: 1, Starts: 2, Process: 200}}, "a=b", 3}),
			"02" + "01" + "03613a31" + "03613a32" + "03613a33" + "027631" + "0000000000000007" +
				"01" + "02" + "c801" + "03613d62" + "03"},
		"range": {RangeTable.Encode(new(NewRange(9, user, base.DefaultKeyspace, 0, []base.NodeID{1, 2, 3}))),
			"01" + "09" + "0802010261" + "040201026d" + "01" + "01" + "01" + "02" + "00" +
				"03" + "0100000000000000000101" + "0200000000000000000201" + "0300000000000000000301" + "04"},
	} {
		if got := hex.EncodeToString(tt.got); got != tt.want {
			t.Errorf("%s is\n%s on disk, want\n%s", name, got, tt.want)
		}
	}
}

// A cluster has many ranges, and routers read their records.
func TestRangeRecordsAreSmall(t *testing.T) {
	const high = 1 << 40 // identifiers after years
	d := NewRange(high, keys.PartitionSpan(high, 1000, 4000), 0, high, []base.NodeID{high, high + 1, high + 2})
	d.SpanEpoch, d.ConfigEpoch = high, high
	for i := range d.Replicas {
		d.Replicas[i].Replica = high
	}
	if n := len(RangeTable.Encode(&d)); n > 200 {
		t.Errorf("the record of a range with three replicas has %d bytes", n)
	}
}

// roundTrip decodes bytes as a record of a table. What it takes has one encoding.
func roundTrip[T any](t *testing.T, table *Table[T], b []byte) {
	t.Helper()
	var x T
	var err error
	fuzztest.Bounded(t, len(b), func() { x, err = table.Decode(b) })
	if err != nil {
		if k := fault.KindOf(err); k != fault.Corrupt && k != fault.Unimplemented {
			t.Errorf("%s: got %v", table.description, err)
		}
		return
	}
	if again := table.Encode(&x); string(again) != string(b) && b[0] == table.format {
		t.Errorf("%s: %x is %+v, which is encoded as %x", table.description, b, x, again)
	}
}

func seed[T any](f *testing.F, table *Table[T]) {
	for i := range 5 {
		f.Add(table.Encode(new(rapid.MakeCustom[T](fuzztest.Records).Example(i))))
	}
}

// Records are decoded from the catalogue and from messages between nodes.
func FuzzDecode(f *testing.F) {
	seed(f, &ClusterTable)
	seed(f, &CounterTable)
	seed(f, &KeyspaceTable)
	seed(f, &GCThresholdTable)
	seed(f, &NodeTable)
	seed(f, &RangeTable)
	seed(f, &TopicTable)
	seed(f, &GroupTable)
	seed(f, &DrainTable)
	seed(f, &DeletionTable)
	seed(f, &MoveTable)
	seed(f, &SettingTable)
	seed(f, &RulesTable)
	seed(f, &UserTable)
	seed(f, &RoleTable)
	seed(f, &TokenTable)
	seed(f, &OriginTable)
	seed(f, &MergeTable)
	f.Fuzz(func(t *testing.T, b []byte) {
		roundTrip(t, &ClusterTable, b)
		roundTrip(t, &CounterTable, b)
		roundTrip(t, &KeyspaceTable, b)
		roundTrip(t, &GCThresholdTable, b)
		roundTrip(t, &NodeTable, b)
		roundTrip(t, &RangeTable, b)
		roundTrip(t, &TopicTable, b)
		roundTrip(t, &GroupTable, b)
		roundTrip(t, &DrainTable, b)
		roundTrip(t, &DeletionTable, b)
		roundTrip(t, &MoveTable, b)
		roundTrip(t, &SettingTable, b)
		roundTrip(t, &RulesTable, b)
		roundTrip(t, &UserTable, b)
		roundTrip(t, &RoleTable, b)
		roundTrip(t, &TokenTable, b)
		roundTrip(t, &OriginTable, b)
		roundTrip(t, &MergeTable, b)
		roundTrip(t, &AutomaticTable, b)
		if at, err := DecodeLastBackup(b); err == nil && string(EncodeLastBackup(at)) != string(b) {
			t.Errorf("%x does not survive a round trip as the record of the last backup", b)
		}
	})
}

// Records of the previous format lack the last fields, which decode as empty.
func TestDecodeReadsPreviousFormat(t *testing.T) {
	node := Node{NodeDescriptor: base.NodeDescriptor{Node: 1, Address: "a:1", Peer: "a:2", Instance: 7}}
	wantOld(t, &NodeTable, node)
	wantOld(t, &KeyspaceTable, Keyspace{
		ID: 2, Name: "default", Protocol: base.ProtocolRaft, Replicas: 3, SplitBytes: 300,
	})
}

func wantOld[T comparable](t *testing.T, table *Table[T], want T) {
	t.Helper()
	old := table.Encode(&want)
	old = old[:len(old)-table.addedBytes]
	old[0]--
	if got, err := table.Decode(old); err != nil || got != want {
		t.Errorf("got %+v, %v; want %+v", got, err, want)
	}
}

func TestRoundTrip(t *testing.T) {
	t.Run("topic", property.MakeCheck(func(t *rapid.T) { wantBack(t, &TopicTable) }))
	t.Run("group", property.MakeCheck(func(t *rapid.T) { wantBack(t, &GroupTable) }))
	t.Run("keyspace", property.MakeCheck(func(t *rapid.T) { wantBack(t, &KeyspaceTable) }))
	t.Run("counters", property.MakeCheck(func(t *rapid.T) { wantBack(t, &CounterTable) }))
	t.Run("cluster", property.MakeCheck(func(t *rapid.T) { wantBack(t, &ClusterTable) }))
}

func wantBack[T any](t *rapid.T, table *Table[T]) {
	want := rapid.Make[T]().Draw(t, "record")
	if got, err := table.Decode(table.Encode(&want)); err != nil || !reflect.DeepEqual(got, want) {
		t.Fatalf("got %+v, %v; want %+v", got, err, want)
	}
}
