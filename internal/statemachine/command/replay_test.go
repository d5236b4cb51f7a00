package command

import (
	"crypto/sha256"
	"fmt"
	"hash"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
	"github.com/almanacdb/almanac/internal/test/fuzztest"
)

// replayWorkload is a mix of commands whose hashes are in testdata/replay.txt.
type replayWorkload struct {
	name  string
	level uint32 // the highest feature level when the workload was added
	seeds uint64
	mix   []replayStep
}

type replayStep struct {
	weight int
	send   func(*replay)
}

// Never change a workload, or a generator that it uses. To pin a new command or field, add a
// workload that mixes a new generator with old ones, or one of replayScenarios. Running the test
// with -rewrite must then only add lines. The same holds for a new feature level.
var replayWorkloads = []replayWorkload{
	{"events", 8, 6, []replayStep{
		{8, (*replay).publish}, {12, (*replay).settle}, {2, (*replay).cancel}, {3, (*replay).move},
		{3, (*replay).redrive}, {1, (*replay).createGroup}, {1, (*replay).changeGroup}, {1, (*replay).openGroup},
		{2, (*replay).assign}, {3, (*replay).sweep}, {1, (*replay).setPolicy}, {1, (*replay).advance},
		{1, (*replay).resend},
	}},
	{"transactions", 8, 6, []replayStep{
		{6, (*replay).publish}, {6, (*replay).settle}, {1, (*replay).cancel}, {1, (*replay).move},
		{20, (*replay).prewrite}, {5, (*replay).resolve}, {1, (*replay).probe}, {1, (*replay).changeGroup},
		{1, (*replay).createGroup}, {4, (*replay).sweep}, {1, (*replay).setPolicy}, {1, (*replay).resend},
	}},
	{"schedules", 8, 6, []replayStep{
		{10, (*replay).changeSchedule}, {8, (*replay).plan}, {5, (*replay).move}, {1, (*replay).cancel},
		{5, (*replay).settle}, {3, (*replay).prewrite}, {1, (*replay).resolve}, {3, (*replay).sweep},
		{1, (*replay).setPolicy}, {1, (*replay).resend},
	}},
	{"records", 8, 6, []replayStep{
		{5, (*replay).publish}, {24, (*replay).writeRecords}, {4, (*replay).settle}, {5, (*replay).cancel},
		{1, (*replay).move}, {2, (*replay).redrive}, {4, (*replay).prewrite}, {2, (*replay).resolve},
		{1, (*replay).changeGroup}, {1, (*replay).createGroup}, {3, (*replay).sweep}, {1, (*replay).advance},
		{1, (*replay).setPolicy}, {1, (*replay).resend},
	}},
	{"checkpoints", 8, 1, []replayStep{
		{1, (*replay).publishMany}, {15, (*replay).settle}, {15, (*replay).sweep}, {10, (*replay).setPolicy},
		{4, (*replay).changeGroup}, {2, (*replay).advance},
	}},
}

const (
	replayPhases   = 10 // The test hashes the stored state after each phase.
	stepsEachPhase = 25
)

// Every release must apply an old log of a topic's range as the release that wrote it did, or
// replicas diverge. That includes the texts of rejections, which deduplication records store.
func TestEventLogsReplayAlike(t *testing.T) {
	hashes := map[string][]byte{}
	for _, w := range replayWorkloads {
		run := func(name string, startPhase func(r *replay, phase uint32)) {
			results, state := w.run(t, startPhase)
			hashes[fmt.Sprintf("%s, %s, results", w.name, name)] = results
			hashes[fmt.Sprintf("%s, %s, state", w.name, name)] = state
		}
		for level := range uint32(Level + 1) {
			run(fmt.Sprint("level ", level), func(r *replay, _ uint32) { r.raise(level) })
		}
		run("rising level", func(r *replay, phase uint32) { r.raise(phase * w.level / (replayPhases - 1)) })
		// A restore can fill a range with data of a higher level than its own.
		run("restored data", func(r *replay, phase uint32) {
			r.state.FeatureLevel = w.level
			if phase%2 == 1 {
				r.state.FeatureLevel = LoadLevel + uint32(r.below(4))
			}
		})
	}
	for name, run := range replayScenarios {
		for level := range uint32(Level + 1) {
			h := sha256.New()
			r := newReplay(t, 0, h)
			r.raise(level)
			run(scenario{r, replayPartitions[0]})
			r.hashState(h)
			hashes[fmt.Sprintf("%s, level %d", name, level)] = h.Sum(nil)[:12]
		}
	}
	fuzztest.Golden(t, "testdata/replay.txt",
		"gate new behaviour behind a feature level; use -rewrite only for a new workload or an unreleased level",
		*rewrite, hashes)
}

// run returns the hashes of the workload's results and of its stored state.
func (w *replayWorkload) run(t *testing.T, startPhase func(*replay, uint32)) (results, state []byte) {
	var steps []func(*replay)
	for _, step := range w.mix {
		for range step.weight {
			steps = append(steps, step.send)
		}
	}
	resultHash, stateHash := sha256.New(), sha256.New()
	for seed := range w.seeds {
		r := newReplay(t, seed, resultHash)
		r.state.Policy.KeyIndex = seed%2 == 1
		r.setPolicy()
		r.putGroup(1, timeline.Ordered)
		r.putGroup(2, timeline.Shared)
		for phase := range uint32(replayPhases) {
			startPhase(r, phase)
			for range stepsEachPhase {
				r.nowMS += int64(1 + r.below(200))
				oneOf(r, steps...)(r)
			}
			r.hashState(stateHash)
		}
	}
	return resultHash.Sum(nil)[:12], stateHash.Sum(nil)[:12]
}

// replay generates the log of one range, and applies it.
type replay struct {
	t       *testing.T
	view    storage.View
	state   *State
	results hash.Hash

	random   uint64
	nowMS    int64
	serial   uint64             // the last number given to a request, attempt or policy
	groups   [2]base.GroupID    // the groups that have not been deleted
	events   [2][]base.Position // for each partition, in order of publication
	prepared []twophase.Outcome // the transactions that hold locks
	last     Command
}

var replayPartitions = []base.PartitionID{{Topic: 1}, {Topic: 1, Partition: 1}}

func newReplay(t *testing.T, seed uint64, results hash.Hash) *replay {
	descriptor := base.RangeDescriptor{Range: 5, SpanEpoch: 1, Topic: 1, Span: keys.PartitionSpan(1, 0, 2)}
	return &replay{
		t: t, view: newView(), state: &State{Descriptor: descriptor}, results: results,
		random: seed, nowMS: 1_700_000_000_000, groups: [2]base.GroupID{1, 2},
	}
}

func (r *replay) hashState(h hash.Hash) {
	h.Write(EncodeState(nil, r.state))
	for _, record := range dump(r.t, r.view) {
		h.Write(codec.AppendBytes(nil, record))
	}
}

// below returns a number in [0, n). It uses a linear congruential generator, because the sequences
// of libraries can change.
func (r *replay) below(n int) int {
	r.random = r.random*6364136223846793005 + 1442695040888963407
	return int((r.random >> 33) % uint64(n))
}

func (r *replay) oneIn(n int) bool { return r.below(n) == 0 }

func oneOf[T any](r *replay, choices ...T) T { return choices[r.below(len(choices))] }

func (r *replay) nextSerial() uint64 {
	r.serial++
	return r.serial
}

func (r *replay) check(err error) {
	if err != nil {
		r.t.Helper()
		r.t.Fatal(err)
	}
}

// apply stamps, encodes and applies a command. Like a leader, it keeps a kind out of the log below
// the kind's level, but does not inspect the fields of the body.
func (r *replay) apply(h Header, body any) Result {
	if r.state.FeatureLevel < h.Kind.Level(0) {
		return Result{}
	}
	r.last = Command{Header: h, Body: body}
	r.nowMS++
	h.SpanEpoch = 1
	if h.Kind.NeedsTimestamp() {
		h.Timestamp = base.TimestampAt(r.nowMS)
	}
	if h.Timed {
		h.Time = base.TimestampAt(r.nowMS)
	}
	env, err := Encode(h, body)
	r.check(err)
	res, err := Apply(r.view, r.state, env, Local{Respond: true})
	r.check(err)
	r.results.Write(EncodeResult(nil, &res))
	return res
}
