package main

import (
	_ "embed"
	"fmt"
	"runtime"
	"runtime/debug"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// version is the version of this binary. Nodes report it to each other.
var version = buildVersion()

func buildVersion() string {
	if info, ok := debug.ReadBuildInfo(); ok && info.Main.Version != "" && info.Main.Version != "(devel)" {
		return info.Main.Version
	}
	if hash, at, ok := parseArchiveCommit(archive); ok { // build a version in the format of Go's pseudo-versions
		return fmt.Sprintf("v0.0.0-%s-%.12s", at.Format("20060102150405"), hash)
	}
	return "dev"
}

// archive holds the commit hash and time if the source was exported with git archive, which fills
// in the file as .gitattributes directs.
//
//go:embed commit.txt
var archive string

func parseArchiveCommit(text string) (hash string, at time.Time, ok bool) {
	hash, seconds, _ := strings.Cut(strings.TrimSpace(text), " ")
	n, err := strconv.ParseInt(seconds, 10, 64)
	return hash, time.Unix(n, 0).UTC(), err == nil
}

// buildCommit returns the commit from which the binary was built. The commit is empty if neither
// the Go build information nor git archive recorded it.
func buildCommit() (commit, when string, modified bool) {
	info, _ := debug.ReadBuildInfo()
	if info == nil {
		return
	}
	for _, s := range info.Settings {
		switch s.Key {
		case "vcs.revision":
			commit = s.Value
		case "vcs.time":
			when = s.Value
		case "vcs.modified":
			modified = s.Value == "true"
		}
	}
	if hash, at, ok := parseArchiveCommit(archive); ok && commit == "" {
		commit, when = hash, at.Format(time.RFC3339)
	}
	return commit, when, modified
}

// versionText returns the version, commit, Go version and platform of the binary in one line.
func versionText() string {
	commit, when, modified := buildCommit()
	text := "commit not recorded"
	if commit != "" {
		text = fmt.Sprintf("commit %.12s of %s", commit, when)
		if modified {
			text += " with changes"
		}
	}
	return fmt.Sprintf("almanac %s (%s), %s %s/%s", version, text, runtime.Version(), runtime.GOOS, runtime.GOARCH)
}

func newVersionCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "version",
		Short:   "Print the version of this binary",
		Example: "almanac version",
		Args:    cli.CheckArgs,
		RunE: func(*cobra.Command, []string) error {
			commit, when, modified := buildCommit()
			r := (&cli.Record{}).Str("version", version).Str("commit", commit).Str("commit_time", when).
				Flag("modified", modified)
			r.Str("go", runtime.Version()).Str("platform", runtime.GOOS+"/"+runtime.GOARCH)
			return a.Emit(a.Out, r, versionText())
		},
	}
}
