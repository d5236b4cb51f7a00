package simtest

import (
	"bufio"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var (
	search = flag.Duration("search", 0, "run seeds in processes of their own until this much time is over")
	procs  = flag.Int("procs", 2, "with -search: how many processes")
)

// found is the sum of several runs.
type found struct {
	Seeds   int
	Virtual time.Duration
	Counts  Counts
}

func (f *found) add(r *Result) {
	f.Seeds++
	f.Virtual += r.Virtual
	f.Counts.add(&r.Counts)
}

func (f *found) join(g *found) {
	f.Seeds += g.Seeds
	f.Virtual += g.Virtual
	f.Counts.add(&g.Counts)
}

// enough fails the test if some fault never happened or clients did little, because such runs
// prove little.
func (f *found) enough(t *testing.T) {
	t.Helper()
	t.Logf("%d seeds, %.2f hours of virtual time, %v: %+v", f.Seeds, f.Virtual.Hours(), &f.Counts, f.Counts)
	if f.Seeds < 12 || f.Virtual < time.Duration(f.Seeds)*30*time.Second || *leasing {
		return // the minimums assume many long runs with the usual clients
	}
	c := &f.Counts
	for what, n := range map[string][2]int{
		"crashes": {c.Crashes, 2}, "kills": {c.Kills, 1}, "deaths in a turn": {c.PointCrashes, 1},
		"pauses":     {c.Pauses, 1},
		"partitions": {c.Partitions, 1}, "one-way cuts": {c.OneWayCuts, 1}, "bad links": {c.BadLinks, 1},
		"transfers": {c.Transfers, 1},
		"writes":    {c.Writes, 60}, "reads": {c.Reads, 80}, "follower reads": {c.FollowerReads, 40},
		"snapshots": {c.Snapshots, 3}, "snapshots again": {c.SnapshotsAgain, 4}, "unknown outcomes": {c.Unknown, 4},
		"writes answered after one": {c.Retried, 10},
		"events published":          {c.Published, 50}, "events delivered": {c.Delivered, 100},
		"events redelivered": {c.Repeated, 2}, "acks": {c.Acked, 100}, "events cancelled": {c.Cancelled, 10},
		"events moved": {c.Rescheduled, 10}, "events cancelled in dead letters": {c.Withdrawn, 5},
		"leaders": {c.Leaders, 5}, "log truncations": {c.Truncations, 5},
	} {
		least := n[1] * f.Seeds / 2 // n is usual: few seeds, which a slow machine gets to, may have less
		if *under == base.ProtocolChain.String() {
			least /= chainPace
		}
		if n[0] < least {
			t.Errorf("%s: only %d in %d seeds, not %d", what, n[0], f.Seeds, least)
		}
	}
	everything := 40 // in so many seeds even rare faults happen
	if *under == base.ProtocolChain.String() {
		everything *= chainPace
	}
	v, ofChains := reflect.ValueOf(*c), []string{"Records", "Amid", "Clean", "Late"}
	for i := range v.NumField() {
		name := v.Type().Field(i).Name
		ownTest := []string{
			"Alone", "Switches", "Transferred", "Conflicts", "Backups", "BackupsLost", "Restores", "Dropped", "Altered",
			"Guards", "Skipped", "GuardsOfGone", "AmidDecisions", "Merges", "Watched", "Fragments", "Progress",
			"WatchesCompacted", "Leases", "Attached", "AttachedApart", "Jobs", "JobsKept", "Extensions",
			"JobsCancelled", "JobsAtLimit", "Orphans", "Stops", "Drains", "Workflows", "Suspensions", "Cleanups",
			"Corruptions", "Damaged",
		}
		rare := slices.Contains(ownTest, name) || name == "HungDisks" ||
			name == "Moves" && *under == base.ProtocolChain.String()
		rare = rare || *under == base.ProtocolRaft.String() && slices.Contains(ofChains, name)
		if v.Field(i).Int() == 0 && !rare && f.Seeds >= everything {
			t.Errorf("%s: none in %d seeds", name, f.Seeds)
		}
	}
}

// TestSearch runs seeds from -first on, in -procs processes, for the time of -search. It stops
// at the first seed that fails.
func TestSearch(t *testing.T) {
	if *search == 0 {
		t.Skip("runs with -search 5m")
	}
	if i := os.Getenv(searcherEnv); i != "" {
		searcher(t, i)
		return
	}
	start := time.Now()
	var (
		mu  sync.Mutex
		sum found
		bad []string
		all sync.WaitGroup
	)
	var kids []*exec.Cmd
	for i := range *procs {
		args := append(tier.Flags(), "-test.run=^TestSearch$", "-test.timeout=0")
		cmd := exec.CommandContext(t.Context(), os.Args[0], args...)
		cmd.Env = append(os.Environ(), searcherEnv+"="+strconv.Itoa(i))
		cmd.Stderr = os.Stderr
		out, err := cmd.StdoutPipe()
		if err == nil {
			err = cmd.Start()
		}
		if err != nil {
			t.Fatal(err)
		}
		kids = append(kids, cmd)
		all.Go(func() {
			lines := bufio.NewScanner(out)
			lines.Buffer(nil, 1<<20)
			for lines.Scan() {
				var f finding
				if json.Unmarshal(lines.Bytes(), &f) != nil {
					continue
				}
				mu.Lock()
				sum.join(&f.found)
				if f.Failed != "" {
					bad = append(bad, f.Failed)
					for _, k := range kids {
						_ = k.Process.Signal(os.Interrupt)
					}
				}
				mu.Unlock()
			}
		})
	}
	all.Wait()
	for i, k := range kids {
		if err := k.Wait(); err != nil && len(bad) == 0 {
			t.Errorf("process %d ended: %v", i, err)
		}
	}
	took := time.Since(start)
	fmt.Printf("search: %d seeds from %d on, %v, %.1f virtual hours in %v with %d processes: %.0f times real time\n",
		sum.Seeds, *first, &sum.Counts, sum.Virtual.Hours(), took.Round(time.Second), *procs,
		sum.Virtual.Seconds()/took.Seconds())
	if len(bad) > 0 {
		t.Fatal(strings.Join(bad, "\n\n"))
	}
	sum.enough(t)
}

// searcherEnv is the environment variable with the number of a process that TestSearch started.
const searcherEnv = "ALMANAC_SEARCHER"

// finding is a line of output of a searching process: what it has done since the last line.
type finding struct {
	found
	Failed string
}

// searcher runs every procs-th seed until the time is over or one fails.
func searcher(t *testing.T, number string) {
	i, err := strconv.Atoi(number)
	if err != nil {
		t.Fatal(err)
	}
	out := json.NewEncoder(os.Stdout)
	for end := time.Now().Add(*search); time.Now().Before(end); i += *procs {
		cfg := configure(*first + uint64(i))
		res := simulate(t, cfg)
		var f finding
		f.add(&res)
		if len(res.Violations) > 0 {
			f.Failed = story(t, cfg, res)
		}
		if err := out.Encode(&f); err != nil || f.Failed != "" {
			return
		}
	}
}
