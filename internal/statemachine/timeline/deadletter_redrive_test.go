package timeline

import (
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// withDeadLetters returns a world whose group has n dead letters, and their numbers. The jobs have
// died in the reverse order of their positions.
func withDeadLetters(t *testing.T, n, payloadBytes int) (*waitingWorld, []uint64) {
	w := newWaitingWorld(t, newView(t), Policy{MaxAttempts: 1})
	w.level = AttemptsLevel
	jobs := w.publish(slices.Repeat([]NewEvent{{Payload: make([]byte, payloadBytes)}}, n)...)
	var numbers []uint64
	for _, job := range slices.Backward(jobs) {
		w.answer(job.Position, FailureNack)
		numbers = append(numbers, uint64(len(numbers)))
	}
	return w, numbers
}

func (w *waitingWorld) changeLetters(numbers []uint64, redrive bool) []Outcome {
	op := &DeadLetterOp{Partition: testPartition, Group: 1, Numbers: numbers, Redrive: redrive}
	out, _, err := ApplyDeadLetterOp(w.env(), op)
	w.check(err)
	return out
}

func TestRedriveNeedsNoLookupPerLetter(t *testing.T) {
	w, numbers := withDeadLetters(t, 200, 10)
	costs := &probe{View: w.v}
	w.v = costs
	w.changeLetters(numbers, true)
	if costs.gets+costs.iters > 10 {
		t.Errorf("the redrive took %d lookups and %d iterators", costs.gets, costs.iters)
	}
	if g := w.group(); g.Dead != 0 || g.Retrying != 200 {
		t.Errorf("the group is %+v", g)
	}
}

// The large letters do not all fit into the memory for reading ahead.
func TestRedriveSeesItsOwnWrites(t *testing.T) {
	for _, payloadBytes := range []int{10, maxPrefetchedBytes / 8} {
		w, numbers := withDeadLetters(t, 10, payloadBytes)
		got := w.changeLetters(slices.Concat(numbers, numbers), true)
		want := slices.Concat(slices.Repeat([]Outcome{Retrying}, 10), slices.Repeat([]Outcome{NotFound}, 10))
		if g := w.group(); !slices.Equal(got, want) || g.DeadBytes != 0 || g.Retrying != 10 {
			t.Errorf("with payloads of %d bytes, the outcomes are %v, and the group is %+v", payloadBytes, got, g)
		}
	}
}

func TestPrefetchedViewReturnsLaterWrites(t *testing.T) {
	v := newPrefetchedView(newView(t), 0)
	key := newPartition(testPartition).eventKey(pos(5, 9))
	for _, step := range []struct {
		write func() error
		want  string
	}{
		{func() error { return v.Set(key, []byte("a")) }, "a"},
		{func() error { return v.Delete(key) }, ""},
		{func() error { return v.Set(key, []byte("b")) }, "b"},
		{func() error { return v.DeleteRange(key, append(slices.Clone(key), 0)) }, ""},
	} {
		if err := v.prefetch([][]byte{key}); err != nil {
			t.Fatal(err)
		}
		if err := step.write(); err != nil {
			t.Fatal(err)
		}
		if got, ok, err := v.Get(key); string(got) != step.want || ok != (step.want != "") || err != nil {
			t.Errorf("got %q, %v and %v, want %q", got, ok, err, step.want)
		}
	}
}

// rescans counts the iterators that start at their lower bound. In a real engine, each of them
// passes over the tombstones there.
type rescans struct {
	storage.View
	count int
}

func (v *rescans) NewIter(lower, upper []byte) (storage.Iterator, error) {
	it, err := v.View.NewIter(lower, upper)
	return rescanIter{it, v}, err
}

type rescanIter struct {
	storage.Iterator
	v *rescans
}

func (it rescanIter) First() bool {
	it.v.count++
	return it.Iterator.First()
}

func TestPurgeDoesNotRescanTheLettersThatItHasDeleted(t *testing.T) {
	w, numbers := withDeadLetters(t, 200, 10)
	if w.group().RecordBytes == 0 {
		t.Fatal("the jobs have no records to end")
	}
	v := &rescans{View: w.v}
	w.v = v
	slices.Reverse(numbers)
	w.changeLetters(numbers, false)
	if g := w.group(); g.Dead != 0 || v.count > 1 {
		t.Errorf("the purge has scanned from the start %d times, and left the group %+v", v.count, g)
	}
}
