//go:build e2e

package clients

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// TestTutorialPrograms runs the tutorial's programs, and compares their output with the page. It
// changes only their ports. It uses the packages that clients/*/check have installed beside the
// drivers, and the Go client of this module.
func TestTutorialPrograms(t *testing.T) {
	tier.NeedProcesses(t)
	if len(drivers) == 0 || binary == "" {
		t.Skip("run .ci/run clients")
	}
	page, err := os.ReadFile("../../../docs/getting-started/tutorial.md")
	if err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(page), "\n## Write a task and a workflow\n")
	c := proctest.NewCluster(t, localcluster.Options{Binary: binary, Dir: t.TempDir(), Nodes: 1})
	c.Form()
	ports := strings.NewReplacer("127.0.0.1:7410", c.Nodes[0].Address, "127.0.0.1:7412", c.Nodes[0].HTTP)
	installed := func(language, path string) string { return filepath.Join(filepath.Dir(drivers[language]), path) }
	for _, p := range []struct {
		language, file string
		command        []string
	}{
		{"typescript", installed("typescript", "app/shop.mjs"), []string{"node"}},
		{"python", filepath.Join(t.TempDir(), "shop.py"), []string{installed("python", "env/bin/python")}},
		{"go", filepath.Join(t.TempDir(), "shop.go"), []string{"go", "run"}},
	} {
		t.Run(p.language, func(t *testing.T) {
			if drivers[p.language] == "" {
				t.Skip("ALMANAC_DRIVERS lacks this language")
			}
			program := ports.Replace(codeBlock(t, section, p.language))
			if err := os.WriteFile(p.file, []byte(program), 0o600); err != nil {
				t.Fatal(err)
			}
			cmd := exec.CommandContext(poll.Context(t, 3*time.Minute), p.command[0], append(p.command[1:], p.file)...)
			cmd.WaitDelay = time.Second // The child of "go run" survives the timeout, and keeps the pipe open.
			output, err := cmd.CombinedOutput()
			if want := codeBlock(t, section, "text"); err != nil || string(output) != want {
				t.Errorf("the program ended with %v, and printed\n%s\ninstead of\n%s", err, output, want)
			}
		})
	}
}

// codeBlock returns the first block of a language in Markdown.
func codeBlock(t *testing.T, markdown, language string) string {
	t.Helper()
	match := regexp.MustCompile("(?s)```" + language + "\n(.*?)```").FindStringSubmatch(markdown)
	if match == nil {
		t.Fatalf("the page has no block of %s", language)
	}
	return match[1]
}
