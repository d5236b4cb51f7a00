package golden

import (
	"archive/tar"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/server/node"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// basePort is the first port of the clusters that wrote testdata. FreePorts never returns these
// ports, so nothing is listening when the current nodes dial the stored addresses of their peers.
const basePort = 8910

func TestMain(m *testing.M) {
	tier.MostlyWaiting()
	m.Run()
}

// lastRelease is the index of the last release's two entries: finalized and unfinalized.
var lastRelease = len(releases) - 2

func TestNodesOpenDataOfTheLastRelease(t *testing.T) { openAll(t, releases[lastRelease:]) }

func TestNodesOpenDataOfEarlierReleases(t *testing.T) {
	tier.Slow(t)
	openAll(t, releases[:lastRelease])
}

// openAll starts current nodes on the directories of each release. They must return the same
// results as that release did, and accept writes after the finalization.
func openAll(t *testing.T, list []release) {
	for _, r := range list {
		for _, nodes := range []int{1, 3} {
			t.Run(fmt.Sprintf("%s-%d", r.name, nodes), func(t *testing.T) {
				t.Parallel()
				a := open(t, r.name, nodes)
				r.origin().inspect(a, poll.Context(t, 50*time.Second))
				poll.Until(t, 10*time.Second, "all nodes and replicas", func(ctx context.Context) string {
					s, err := a.c.Cluster.Status(ctx)
					// The stored groups have a backlog and no subscribers, on purpose.
					problems := slices.DeleteFunc(s.GetProblems(), func(p string) bool {
						return strings.HasPrefix(p, "group ")
					})
					if err != nil || int(s.GetNodesAlive()) != nodes || len(problems) > 0 {
						return fmt.Sprint(s, err)
					}
					return ""
				})
				compare(t, withoutDefaultRetryLimit(readResults(t, resultsPath(r.origin().name, nodes))), a.lines)
				if r, err := a.c.Cluster.Finalize(poll.Context(t, 20*time.Second)); err != nil || !r.GetChanged() {
					t.Fatalf("the finalization returned %v, %v", r, err)
				}
				use(t, a.c)
			})
		}
	}
}

func readResults(t *testing.T, path string) []string {
	t.Helper()
	results, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return strings.Split(strings.TrimSuffix(string(results), "\n"), "\n")
}

// withoutDefaultRetryLimit adapts the results of a cluster below feature level 5, whose groups had
// a retry limit by default. Such a cluster rises to the last release's level at its first start,
// and that removes the default. No scenario sets a limit.
func withoutDefaultRetryLimit(results []string) []string {
	for i, line := range results {
		results[i] = strings.Replace(line, `"retryLimit":10000,`, `"retryLimit":0,`, 1)
	}
	return results
}

// compare reports the first result that differs.
func compare(t *testing.T, want, got []string) {
	t.Helper()
	for i := range max(len(want), len(got)) {
		w, g := "(nothing)", "(nothing)"
		if i < len(want) {
			w = want[i]
		}
		if i < len(got) {
			g = got[i]
		}
		if w != g {
			t.Fatalf("result %d of %d is\n%s\nbut the release returned\n%s", i+1, len(want), g, w)
		}
	}
}

// open starts current nodes on copies of a release's directories.
func open(t *testing.T, release string, nodes int) *inspector {
	t.Helper()
	var dirs []string
	for i := range nodes {
		dir := filepath.Join(t.TempDir(), "data")
		unpack(t, archive(release, nodes, i), dir)
		dirs = append(dirs, dir)
	}
	a, _ := start(t, dirs...)
	return a
}

// start starts a current node on each directory.
func start(t *testing.T, dirs ...string) (_ *inspector, endpoints []string) {
	t.Helper()
	ports, err := localcluster.FreePorts(len(dirs))
	if err != nil {
		t.Fatal(err)
	}
	var peers []string
	for _, p := range ports {
		peers = append(peers, fmt.Sprintf("127.0.0.1:%d", p))
	}
	var o client.Options
	for i, dir := range dirs {
		n, err := node.Start(node.Options{
			DataDir: dir, Listen: "127.0.0.1:0", Peer: peers[i], HTTP: "127.0.0.1:0", Join: peers,
			Memory: 128 << 20, TimerResolution: time.Millisecond,
		})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			ctx, cancel := context.WithTimeout(context.Background(), time.Second)
			defer cancel()
			n.Stop(ctx)
		})
		o.Endpoints = append(o.Endpoints, n.Address())
	}
	c, err := client.Open(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return &inspector{t: t, c: c, plain: almanacv1.NewEventsClient(connect(t, o.Endpoints[0]))}, o.Endpoints
}

// pack writes the files of a directory to an archive.
func pack(t *testing.T, dir, name string) {
	t.Helper()
	f, err := os.Create(name)
	if err != nil {
		t.Fatal(err)
	}
	z, _ := gzip.NewWriterLevel(f, gzip.BestCompression)
	w := tar.NewWriter(z)
	if err := errors.Join(w.AddFS(os.DirFS(dir)), w.Close(), z.Close(), f.Close()); err != nil {
		t.Fatal(err)
	}
}

// unpack writes the files of an archive to a new directory.
func unpack(t *testing.T, name, dir string) {
	t.Helper()
	f, err := os.Open(name)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	z, err := gzip.NewReader(f)
	if err != nil {
		t.Fatal(err)
	}
	for r := tar.NewReader(z); ; {
		h, err := r.Next()
		if errors.Is(err, io.EOF) {
			return
		}
		if err != nil {
			t.Fatal(err)
		}
		path := filepath.Join(dir, filepath.FromSlash(h.Name))
		if h.FileInfo().IsDir() {
			if err := os.MkdirAll(path, 0o750); err != nil {
				t.Fatal(err)
			}
			continue
		}
		content, err := io.ReadAll(r)
		if err == nil {
			err = errors.Join(os.MkdirAll(filepath.Dir(path), 0o750), os.WriteFile(path, content, 0o640))
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}
