package command

import (
	"bytes"
	"encoding/binary"
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// A range that is being restored accepts only the commands of the restore. Afterwards it continues
// with the history from the backup.
func TestLoad(t *testing.T) {
	view, st := newView(), newState()
	st.FeatureLevel = Level
	span := st.Descriptor.Span
	load := func(at base.Timestamp, l Load) fault.Kind {
		t.Helper()
		l.Span = span
		res, err := Apply(view, st, mustEncode(t, Header{Kind: KindLoad, SpanEpoch: st.Descriptor.SpanEpoch, Time: at},
			&l), Local{Respond: true})
		if err != nil {
			t.Fatal(err)
		}
		return fault.KindOf(res.Outcome(nil))
	}
	put := func(at base.Timestamp, key string) fault.Kind {
		t.Helper()
		txn := &mvcc.Txn{Then: []mvcc.Op{{Kind: mvcc.OpPut, Span: point(key), Value: []byte("v")}}}
		res, err := Apply(view, st, mustEncode(t,
			Header{Kind: KindTxn, SpanEpoch: st.Descriptor.SpanEpoch, Timestamp: at}, txn), Local{Respond: true})
		if err != nil {
			t.Fatal(err)
		}
		return fault.KindOf(res.Outcome(nil))
	}
	if k := put(1000, "a"); k != 0 {
		t.Fatal(k)
	}
	key := keys.AppendVersion(nil, point("a").Start, 1000)
	value, ok, err := view.Get(key)
	if err != nil || !ok {
		t.Fatal(ok, err)
	}
	records := Pack(AppendRecord(nil, key, value))
	first := Restore{Name: 1100, Backup: 1000, Until: 1000}
	if k := load(0, Load{Restore: first, Begins: true}); k != fault.AlreadyExists || st.Restoring() {
		t.Fatalf("a range with keys: %v", k)
	}
	del := &mvcc.Txn{Then: []mvcc.Op{{Kind: mvcc.OpDelete, Span: point("a")}}}
	if _, err := Apply(view, st, mustEncode(t,
		Header{Kind: KindTxn, SpanEpoch: st.Descriptor.SpanEpoch, Timestamp: 1001}, del), Local{}); err != nil {
		t.Fatal(err)
	}
	other, later := Restore{Name: 1099, Backup: 1000, Until: 1000}, Restore{Name: 2100, Backup: 2050, Until: 2050}
	resumed := Restore{Name: 1101, Backup: 1000, Until: 1000}
	for _, step := range []struct {
		what string
		got  fault.Kind
		want fault.Kind
	}{
		{"records before it begins", load(0, Load{Restore: first, Records: records}), fault.Conflict},
		{"it begins", load(0, Load{Restore: first, Begins: true}), 0},
		{"a write", put(1200, "b"), fault.Unavailable},
		{"records of another restore", load(0, Load{Restore: other, Records: records}), fault.Conflict},
		{"records that are not there", load(0, Load{Restore: first, Records: records, Resumes: true}), fault.NotFound},
		{"records", load(0, Load{Restore: first, Records: records}), 0},
		{"the beginning once more, late", load(0, Load{Restore: first, Begins: true}), 0},
		{"records that are there", load(0, Load{Restore: first, Records: records, Resumes: true}), 0},
		{"it is interrupted, and goes on", load(0, Load{Restore: resumed, Begins: true, Resumes: true}), 0},
		{"records that were there before", load(0, Load{Restore: resumed, Records: records, Resumes: true}), 0},
		{"records of the interrupted one", load(0, Load{Restore: first, Records: records}), fault.Conflict},
		{"an end before the backup", load(1000, Load{Restore: resumed, Opens: true}), fault.FutureRevision},
		{"the end",
			load(2000, Load{Restore: resumed, Opens: true, GCThreshold: 300, Gaps: Gaps{{100, 200}, {350, 400}}}), 0},
		{"the end once more", load(2001, Load{Restore: resumed, Opens: true}), 0},
		{"the beginning, later still", load(0, Load{Restore: first, Begins: true}), fault.Conflict},
		{"it goes on although it has ended",
			load(0, Load{Restore: Restore{2002, 1000, 1000}, Begins: true, Resumes: true}), 0},
		{"it begins anew although it has ended", load(0, Load{Restore: Restore{2002, 1000, 1000}, Begins: true}),
			fault.AlreadyExists},
		{"an old stamp", put(2000, "a"), fault.Restamp},
		{"a write", put(2001, "b"), 0},
		{"another backup goes on", load(0, Load{Restore: later, Begins: true, Resumes: true}), fault.AlreadyExists},
	} {
		if step.got != step.want {
			t.Errorf("%s: %v, want %v", step.what, step.got, step.want)
		}
	}
	res, err := mvcc.Range(view, point("a"), mvcc.RangeOptions{}, nil)
	if err != nil || len(res.KVs) != 1 || res.KVs[0].ModRevision != 1000 {
		t.Errorf("the key came back as %+v, %v", res.KVs, err)
	}
	for at, want := range map[base.Timestamp]bool{
		150: false, 350: false, 351: true, 400: false, 1000: false, 1001: true, 1999: true, 2000: false,
	} {
		if _, got := st.Gaps.Around(at); got != want {
			t.Errorf("%d is in one of the gaps %v: %v", at, st.Gaps.List(), got)
		}
	}
}

type loader []string

func (l *loader) Load(records []Record) error {
	for _, r := range records {
		*l = append(*l, string(r.Value))
	}
	return nil
}

// Records reach the store in key order. All replicas reject invalid records in the same way.
func TestLoadOrdersAndValidatesRecords(t *testing.T) {
	record := func(key, value string) []byte {
		return AppendRecord(nil, keys.AppendVersion(nil, point(key).Start, 1000), []byte(value))
	}
	outside := AppendRecord(nil, keys.AppendVersion(nil, keys.User(base.DefaultKeyspace+1, nil), 1000), nil)
	rising, falling := slices.Concat(record("a", "1"), record("b", "2")), slices.Concat(record("b", "2"),
		record("a", "1"))
	for name, test := range map[string]struct {
		load Load
		want fault.Kind
	}{
		"in order":                     {Load{Records: Pack(rising)}, 0},
		"from an earlier version":      {Load{Records: falling, Loose: true}, 0},
		"out of order":                 {Load{Records: Pack(falling)}, fault.Invalid},
		"the same twice":               {Load{Records: Pack(slices.Concat(rising, record("b", "3")))}, fault.Invalid},
		"of another range":             {Load{Records: Pack(outside)}, fault.Invalid},
		"cut short":                    {Load{Records: Pack(rising[:len(rising)-1])}, fault.Invalid},
		"damaged":                      {Load{Records: Pack(rising)[1:]}, fault.Invalid},
		"as large as nobody may claim": {Load{Records: binary.AppendUvarint(nil, maxUnpacked+1)}, fault.Invalid},
	} {
		t.Run(name, func(t *testing.T) {
			view, st := newView(), newState()
			st.FeatureLevel, st.Loading = Level, Restore{Name: 1100, Backup: 1000, Until: 1000}
			test.load.Span, test.load.Restore = st.Descriptor.Span, st.Loading
			var got loader
			res, err := Apply(view, st, mustEncode(t, Header{Kind: KindLoad, SpanEpoch: st.Descriptor.SpanEpoch},
				&test.load), Local{Loader: &got})
			if err != nil || fault.KindOf(res.Outcome(nil)) != test.want {
				t.Fatalf("got %v, %v", res.Rejection, err)
			}
			if want := (loader{"1", "2"}); test.want == 0 && !slices.Equal(got, want) || test.want != 0 && got != nil {
				t.Errorf("stored %q", got)
			}
		})
	}
}

// Corrupt backup records must produce an error.
func FuzzRecords(f *testing.F) {
	user := keys.User(base.DefaultKeyspace, []byte("k"))
	f.Add(AppendRecord(nil, keys.AppendVersion(nil, user, 1000), []byte{0, 0, 1, 'v'}))
	f.Add(AppendRecord(nil, keys.AppendPrefix(nil, keys.FamilyPartition, keys.Partition(base.PartitionID{Topic: 1})),
		[]byte{1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0}))
	f.Add(AppendRecord(nil, keys.AppendPrefix(nil, keys.FamilyGroup, user), nil))
	f.Add(Pack(AppendRecord(nil, keys.AppendVersion(nil, user, 1000), nil)))
	f.Fuzz(func(t *testing.T, b []byte) {
		if list, err := (&Load{Records: b}).unpack(); err == nil && !slices.IsSortedFunc(list, func(a, b Record) int {
			return bytes.Compare(a.Key, b.Key)
		}) {
			t.Errorf("%x is out of order", b)
		}
		list, err := Records(b)
		wantKnownKind(t, err)
		var again []byte
		for i := range list {
			wantKnownKind(t, list[i].Check())
			again = AppendRecord(again, list[i].Key, list[i].Value)
		}
		if err == nil && string(again) != string(b) {
			t.Errorf("%x came back as %x", b, again)
		}
	})
}

func TestChangedRecords(t *testing.T) {
	key := keys.AppendVersion(nil, keys.User(base.DefaultKeyspace, []byte("k")), 1000)
	good, foreign := Record{Key: key, Value: []byte{0, 0, 1, 'v'}}, Record{Key: key, Value: []byte{0, 0, 0, 'v'}}
	late := Record{Key: keys.AppendVersion(nil, keys.User(base.DefaultKeyspace, []byte("k")), 0), Value: good.Value}
	if err := good.Check(); err != nil {
		t.Error(err)
	}
	for _, r := range []Record{foreign, late, {Key: key[:4]}} {
		if err := r.Check(); fault.KindOf(err) != fault.Corrupt {
			t.Errorf("%x with %x: %v", r.Key, r.Value, err)
		}
	}
}
