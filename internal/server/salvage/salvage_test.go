package salvage

import (
	"slices"
	"strings"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
	"github.com/almanacdb/almanac/internal/test/leaktest"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func key(k string) []byte { return keys.User(base.DefaultKeyspace, []byte(k)) }

// at returns the nth timestamp of a test.
func at(n int64) base.Timestamp { return base.TimestampAt(1_000_000 + n) }

// step is a command in a log.
type step struct {
	command.Header
	body any
}

func put(n int64, epoch uint64, k []byte, value string) step {
	return step{command.Header{Kind: command.KindTxn, Timestamp: at(n), SpanEpoch: epoch},
		mvcc.OneOp(mvcc.Op{Kind: mvcc.OpPut, Span: base.PointSpan(k), Value: []byte(value)})}
}

// disk builds the stores of a node that has applied nothing, and knows no entry to be committed.
type disk struct {
	t *testing.T
	*Source
}

func newDisk(t *testing.T, name string) disk {
	log, err := logstore.Open(memengine.New(memengine.Options{WAL: true}))
	must(t, err)
	return disk{t, &Source{Name: name, Log: log, State: memengine.New(memengine.Options{})}}
}

// with adds a replica of a span. If the span is zero, it adds only the log, as after a split that
// was not flushed.
func (d disk) with(id base.RangeID, span base.Span, term uint64, steps ...step) disk {
	log, batch := d.Log.Log(id), d.Log.NewBatch()
	if span.Start != nil {
		st := &command.State{Replica: 1, Applied: command.FirstMark, FeatureLevel: command.Level}
		st.Descriptor = catalogue.NewRange(id, span, base.DefaultKeyspace, 0, []base.NodeID{1})
		if id == base.SystemRange {
			st.Descriptor.Keyspace, st.Bound = base.SystemKeyspace, at(5000)
		}
		batch.SetInitial(log, command.EncodeState(nil, st))
	}
	batch.Reset(log, command.FirstMark)
	batch.SetHardState(log, replication.HardState{Term: term, Commit: command.FirstMark.Index})
	for i, s := range steps {
		data, err := command.Encode(s.Header, s.body)
		must(d.t, err)
		batch.Append(log, []base.Entry{
			{Index: command.FirstMark.Index + 1 + uint64(i), Term: term, Type: base.EntryCommand, Data: data},
		})
	}
	must(d.t, batch.Commit(true))
	return d
}

func (d disk) withCatalogue(more ...step) disk {
	record := catalogue.KeyspaceTable.Encode(&catalogue.Keyspace{
		ID: base.DefaultKeyspace, Name: "default", Protocol: base.ProtocolRaft,
	})
	return d.with(base.SystemRange, keys.KeyspaceSpan(base.SystemKeyspace), 6,
		append([]step{put(1, 1, catalogue.KeyspaceKey("default"), string(record))}, more...)...)
}

// salvaged returns the salvage of some disks, and its keys as "KEY=VALUE KEY=VALUE".
func salvaged(t *testing.T, disks ...disk) (*Salvage, string) {
	t.Helper()
	var sources []*Source
	for _, d := range disks {
		sources = append(sources, d.Source)
	}
	s, err := From(t.Context(), base.ClusterID{1}, sources)
	must(t, err)
	saved := memengine.New(memengine.Options{})
	batch := saved.NewBatch(false)
	for _, r := range s.Snapshot().GetRanges() {
		chunk, err := s.Chunk(t.Context(), &almanacv1.BackupsChunkRequest{RangeId: r.GetRangeId()})
		must(t, err)
		records, err := command.Records(chunk.GetRecords())
		must(t, err)
		for _, record := range records {
			must(t, batch.Set(record.Key, record.Value))
		}
	}
	must(t, batch.Commit(false))
	found, err := mvcc.Range(saved, whole, mvcc.RangeOptions{At: base.Timestamp(s.Snapshot().GetRevision())}, nil)
	must(t, err)
	var list []string
	for _, kv := range found.KVs {
		list = append(list, string(keys.UserKey(kv.Key))+"="+string(kv.Value))
	}
	return s, strings.Join(list, " ")
}

var (
	whole = keys.KeyspaceSpan(base.DefaultKeyspace)
	split = step{command.Header{Kind: command.KindSplit, SpanEpoch: 1},
		&command.Split{Key: key("m"), Right: 9, ConfigEpoch: 1}}
)

func TestSalvageAppliesWholeLogsAcrossSplits(t *testing.T) {
	before := put(2, 1, key("z"), "old")
	s, got := salvaged(t,
		newDisk(t, "lagging").with(2, whole, 6, before),
		newDisk(t, "left").withCatalogue().with(2, whole, 6, before, split, put(3, 2, key("a"), "new")),
		newDisk(t, "right").with(2, whole, 6, before, split).with(9, base.Span{}, 6, put(4, 2, key("z"), "new")))
	if got != "a=new z=new" || s.Report.Ranges[1].Directory != "left" || s.Report.Ranges[2].Last != uint64(at(4)) {
		t.Errorf("salvaged %s from %+v", got, s.Report.Ranges)
	}
	if revision := s.Snapshot().GetRevision(); revision < uint64(at(5000)) {
		t.Errorf("revision %d is below the oracle's bound", revision)
	}
}

func TestSalvageIgnoresTheSplitOfADeposedLeader(t *testing.T) {
	_, got := salvaged(t,
		newDisk(t, "deposed").withCatalogue().with(2, whole, 6, split, put(2, 2, key("a"), "lost")),
		newDisk(t, "successor").with(2, whole, 7, put(3, 1, key("z"), "acknowledged")))
	if got != "z=acknowledged" {
		t.Errorf("salvaged %q", got)
	}
}

func TestSalvageReportsWhatIsMissing(t *testing.T) {
	s, _ := salvaged(t, newDisk(t, "a").withCatalogue().with(2, base.Span{Start: key("g"), End: key("m")}, 6))
	if want := []string{`keyspace "default" before "g"`, `keyspace "default" from "m"`}; !slices.Equal(
		s.Report.Missing, want) {
		t.Errorf("missing %q, want %q", s.Report.Missing, want)
	}
	s, _ = salvaged(t, newDisk(t, "a").withCatalogue().with(2, whole, 6).with(7, keys.KeyspaceSpan(7), 6))
	if len(s.Report.Missing) != 1 || !strings.Contains(s.Report.Missing[0], "newer than the catalogue") {
		t.Errorf("with a keyspace that the catalogue lacks, %q is missing", s.Report.Missing)
	}
	_, err := From(t.Context(), base.ClusterID{1}, []*Source{newDisk(t, "a").with(2, whole, 6).Source})
	if fault.KindOf(err) != fault.NotFound || !strings.Contains(err.Error(), "system range") {
		t.Errorf("without the system range: %v", err)
	}
}

// A transaction has committed, and its other part is in a keyspace or topic that has no replica.
func TestSalvageIgnoresWritesToDeletedKeyspacesAndTopics(t *testing.T) {
	attempt := base.NewAttempt(at(10_000), 1, 1)
	for name, test := range map[string]struct {
		other      []byte
		incomplete int
	}{
		"deleted keyspace":                  {keys.User(7, []byte("k")), 0},
		"keyspace newer than the catalogue": {keys.User(8, []byte("k")), 1},
		"deleted topic":                     {keys.Partition(base.PartitionID{Topic: 2}), 0},
		"topic newer than the catalogue":    {keys.Partition(base.PartitionID{Topic: 3}), 1},
	} {
		t.Run(name, func(t *testing.T) {
			counters := catalogue.CounterTable.Encode(&catalogue.Counters{Range: 8, Topic: 3})
			k := key("a")
			d := newDisk(t, "survivor").withCatalogue(put(2, 1, catalogue.CountersKey(), string(counters)))
			d.with(2, whole, 6,
				step{command.Header{Kind: command.KindPrewrite, SpanEpoch: 1, Timestamp: at(10)}, &twophase.Prewrite{
					Attempt: attempt, Primary: k, Writes: []mvcc.Write{{Key: k, Value: []byte("x")}},
					Parts: []twophase.Part{{First: k, Last: k}, {First: test.other, Last: test.other}},
				}},
				step{command.Header{Kind: command.KindResolve, SpanEpoch: 1}, &twophase.Resolve{
					Outcomes: []twophase.Outcome{{Attempt: attempt, Anchor: k, Committed: at(12), Spans: []base.Span{whole}}},
				}})
			if s, got := salvaged(t, d); got != "a=x" || len(s.Report.Incomplete) != test.incomplete {
				t.Errorf("salvaged %q, incomplete %q", got, s.Report.Incomplete)
			}
		})
	}
}

func TestSalvageResolvesLocksInAFrozenRange(t *testing.T) {
	for name, test := range map[string]struct {
		parallel bool
		want     string
	}{"committed": {true, "a=x"}, "aborted": {false, ""}} {
		t.Run(name, func(t *testing.T) {
			k := key("a")
			d := newDisk(t, "survivor").withCatalogue().with(2, whole, 6,
				step{command.Header{Kind: command.KindPrewrite, SpanEpoch: 1, Timestamp: at(10)}, &twophase.Prewrite{
					Attempt: base.NewAttempt(at(10_000), 1, 1), Primary: k, Implicit: test.parallel,
					Writes: []mvcc.Write{{Key: k, Value: []byte("x")}}, Parts: []twophase.Part{{First: k, Last: k}},
				}},
				step{command.Header{Kind: command.KindFreeze, SpanEpoch: 1}, &command.Freeze{LeftEpoch: 1, ConfigEpoch: 1}})
			if _, got := salvaged(t, d); got != test.want {
				t.Errorf("salvaged %q, want %q", got, test.want)
			}
		})
	}
}

func TestSalvageFinishesALargeDelete(t *testing.T) {
	k, attempt := key("b"), base.NewAttempt(at(10_000), 1, 1)
	steps := []step{
		put(2, 1, key("a"), "1"), put(3, 1, key("c"), "2"), put(4, 1, key("x"), "3"),
		{command.Header{Kind: command.KindPrewrite, SpanEpoch: 1, Timestamp: at(10)}, &twophase.Prewrite{
			Attempt: attempt, Primary: k, Implicit: true,
			Writes: []mvcc.Write{{Key: k, End: key("z"), Delete: true}}, Parts: []twophase.Part{{First: k, Last: k}},
		}},
		{command.Header{Kind: command.KindResolve, SpanEpoch: 1}, &twophase.Resolve{Outcomes: []twophase.Outcome{
			{Attempt: attempt, Anchor: k, Committed: at(10), Spans: []base.Span{base.PointSpan(k)}},
		}}},
		split,
	}
	for n := 4; n <= len(steps); n++ { // the log ends after the prewrite, the commit or the split
		if _, got := salvaged(t, newDisk(t, "survivor").withCatalogue().with(2, whole, 6, steps[:n]...)); got != "a=1" {
			t.Errorf("after %d commands: salvaged %q", n, got)
		}
	}
}

// A transaction writes one key in each of three ranges, whose logs end at different steps.
func TestSalvageResolvesTransactions(t *testing.T) {
	const lost, unaware, prepared, committed = 0, 1, 2, 3
	names, bounds := []string{"a", "h", "q"}, [][]byte{whole.Start, key("g"), key("p"), whole.End}
	attempt := base.NewAttempt(at(10_000), 1, 1)
	request := base.RequestAttempt{}
	request.Request = base.RequestID{Client: 1, Number: uint64(at(0).Millis()) << base.RequestBits}
	for name, test := range map[string]struct {
		parallel            bool
		progress            [3]int
		want                string
		aborted, incomplete int
	}{
		"undecided":                     {false, [3]int{prepared, prepared, prepared}, "", 1, 0},
		"prepared parallel commit":      {true, [3]int{prepared, prepared, prepared}, "a=x h=x q=x", 0, 0},
		"partly prepared":               {true, [3]int{prepared, prepared, unaware}, "", 1, 0},
		"committed primary":             {false, [3]int{committed, prepared, prepared}, "a=x h=x q=x", 0, 0},
		"committed, with a stale part":  {false, [3]int{committed, prepared, unaware}, "a=x h=x", 0, 1},
		"stale primary, committed part": {false, [3]int{prepared, committed, prepared}, "a=x h=x q=x", 0, 0},
		"lost primary, committed part":  {false, [3]int{lost, committed, prepared}, "h=x q=x", 0, 1},
		"lost primary":                  {true, [3]int{lost, prepared, prepared}, "", 1, 0},
	} {
		t.Run(name, func(t *testing.T) {
			d := newDisk(t, "survivor").withCatalogue()
			for i, progress := range test.progress {
				k, span := key(names[i]), base.Span{Start: bounds[i], End: bounds[i+1]}
				prewrite := &twophase.Prewrite{
					Attempt: attempt, Primary: key("a"), Writes: []mvcc.Write{{Key: k, Value: []byte("x")}},
				}
				if i == 0 {
					prewrite.Implicit = test.parallel
					for _, name := range names {
						prewrite.Parts = append(prewrite.Parts, twophase.Part{First: key(name), Last: key(name)})
					}
				}
				outcome := twophase.Outcome{Attempt: attempt, Anchor: k, Committed: at(12), Spans: []base.Span{span}}
				steps := []step{
					{command.Header{
						Kind: command.KindPrewrite, SpanEpoch: 1, Timestamp: at(10 + int64(i)), RequestAttempt: request,
					}, prewrite},
					{command.Header{Kind: command.KindResolve, SpanEpoch: 1},
						&twophase.Resolve{Outcomes: []twophase.Outcome{outcome}}},
				}
				if progress != lost {
					d.with(base.RangeID(2+i), span, 6, steps[:progress-unaware]...)
				}
			}
			s, got := salvaged(t, d)
			if r := &s.Report; got != test.want || len(r.Aborted) != test.aborted ||
				len(r.Incomplete) != test.incomplete {
				t.Errorf("salvaged %q, aborted %q, incomplete %q", got, r.Aborted, r.Incomplete)
			}
		})
	}
}

// sealed ends a Raft log with a switch to a chain, and adds the entry of a later election.
func (d disk) sealed(id base.RangeID, laterTerm uint64) disk {
	log, batch := d.Log.Log(id), d.Log.NewBatch()
	last := log.LastMark()
	seal := replication.Seal{To: base.ProtocolChain, SpanEpoch: 1, ConfigEpoch: 1}
	batch.Append(log, []base.Entry{
		{Index: last.Index + 1, Term: last.Term, Type: base.EntryProtocolSwitch, Data: seal.Append(nil)},
		{Index: last.Index + 2, Term: laterTerm, Type: base.EntryNoop},
	})
	batch.SetHardState(log, replication.HardState{Term: laterTerm, Commit: last.Index + 1})
	must(d.t, batch.Commit(true))
	return d
}

func TestSalvageIgnoresTermsAfterASeal(t *testing.T) {
	old := put(2, 1, key("a"), "old")
	for name, steps := range map[string][]step{
		"a write": {old, put(3, 1, key("a"), "new")},
		// Only the most advanced replica may apply a split that it does not know to be committed.
		"a split": {old, split, put(3, 2, key("a"), "new")},
	} {
		for first := range 2 {
			disks := []disk{
				newDisk(t, "sealed").with(2, whole, 6, old).sealed(2, 8),
				newDisk(t, "chain").withCatalogue().with(2, whole, 7, steps...),
			}
			if _, got := salvaged(t, disks[first], disks[1-first]); got != "a=new" {
				t.Errorf("after %s, with %s first, salvaged %q", name, disks[first].Name, got)
			}
		}
	}
}

func TestSalvageRecordsAccessControl(t *testing.T) {
	for _, on := range []bool{false, true} {
		rules := catalogue.RulesTable.Encode(&rbac.Rules{On: on, Changes: 1})
		d := newDisk(t, "a").withCatalogue(put(2, 1, catalogue.RulesKey(), string(rules)))
		if s, _ := salvaged(t, d); s.AccessControl != on {
			t.Errorf("access control is %t in the salvage, but was %t", s.AccessControl, on)
		}
	}
}
