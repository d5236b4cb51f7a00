package backup

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// backupSource is an empty cluster on which backup commands run.
type backupSource struct {
	id      string
	omitted []*almanacv1.BackupOwner
}

// backup runs almanac backup, and returns its output and its exit code.
func (s backupSource) backup(t *testing.T, args ...string) (stdout, stderr string, code int) {
	respond := func(
		_ context.Context, _ string, _, response any, _ *grpc.ClientConn, _ grpc.UnaryInvoker, _ ...grpc.CallOption,
	) error {
		if r, ok := response.(*almanacv1.BackupsBeginResponse); ok {
			r.ClusterId, r.Omitted = s.id, s.omitted
		}
		return nil
	}
	var out, errOut strings.Builder
	a := &cli.App{In: strings.NewReader(""), Out: &out, Err: &errOut}
	code = execute(t.Context(), a, respond, append([]string{"backup"}, args...)...)
	return out.String(), errOut.String(), code
}

func TestCreateWarnsAboutBackupsOfAnotherCluster(t *testing.T) {
	dir := t.TempDir()
	for i, id := range []string{"first", "first", "second"} {
		_, stderr, code := backupSource{id: id}.backup(t, "create", dir)
		if warned := strings.Contains(stderr, "holds backups of other clusters (first)"); code != 0 || warned != (id == "second") {
			t.Errorf("backup %d: exit code %d, %s", i+1, code, stderr)
		}
	}
}

func TestListShowsClusterAndOmissions(t *testing.T) {
	carts := []*almanacv1.BackupOwner{{Keyspace: "carts", Id: 4}}
	for name, test := range map[string]struct {
		omitted     []*almanacv1.BackupOwner
		flags       []string
		text, json  string
		wantWarning bool
	}{
		"complete":      {nil, nil, "none", `[],"complete":true`, false},
		"requested":     {carts, []string{"--exclude=carts"}, "carts", `["carts"],"complete":false`, false},
		"not requested": {carts, nil, "carts", `["carts"],"complete":false`, true},
	} {
		t.Run(name, func(t *testing.T) {
			source, dir := backupSource{id: "c1", omitted: test.omitted}, t.TempDir()
			_, stderr, code := source.backup(t, append([]string{"create", dir}, test.flags...)...)
			if code != 0 || strings.Contains(stderr, `omits keyspace "carts"`) != test.wantWarning {
				t.Errorf("create: exit code %d, %s", code, stderr)
			}
			text, _, _ := source.backup(t, "list", dir)
			if !strings.HasSuffix(strings.Join(strings.Fields(text), " "), "c1 "+test.text+" no no") {
				t.Errorf("list printed %s", text)
			}
			json, _, _ := source.backup(t, "list", dir, "--output=json")
			if !strings.Contains(json, `"cluster":"c1","omitted":`+test.json) {
				t.Errorf("list printed %s", json)
			}
		})
	}
}

func TestPruneSpellsOutRetention(t *testing.T) {
	var source backupSource
	dir := t.TempDir()
	source.backup(t, "create", dir)
	for keep, want := range map[string]string{
		"1min": "1 minute", "6min": "6 minutes", "36h": "1 day 12 hours", "2w": "14 days", "500ms": "0s",
		"6mo": "186 days", "6 months": "186 days", "1y": "366 days", "1y6mo": "552 days", "1.5 Years": "549 days",
	} {
		_, stderr, code := source.backup(t, "prune", dir, "--keep", keep)
		if code != 0 || !strings.Contains(stderr, "retention is "+want+":") {
			t.Errorf("--keep %s: exit code %d, %s", keep, code, stderr)
		}
	}
	for keep, want := range map[string]string{"6M": "6mo", "6": "6mo", "": "6mo", "999y": "6mo", "-1y": "negative"} {
		if _, stderr, code := source.backup(t, "prune", dir, "--keep", keep); code == 0 ||
			!strings.Contains(stderr, want) {
			t.Errorf("--keep %s: exit code %d, %s", keep, code, stderr)
		}
	}
}

func TestPruneRefusesMinutesThatMayMeanMonths(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var source backupSource
		dir := t.TempDir()
		source.backup(t, "create", dir)
		source.backup(t, "create", dir)
		<-time.After(time.Hour)
		_, stderr, _ := source.backup(t, "prune", dir, "--keep=6m", "--yes")
		list, _, _ := source.backup(t, "list", dir, "--output=json")
		if strings.Count(list, "\n") != 2 || !strings.Contains(stderr, "write 6min for minutes") {
			t.Errorf("got %s%s", stderr, list)
		}
	})
}
