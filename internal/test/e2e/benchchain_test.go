//go:build e2e

package e2e

import (
	"bytes"
	"encoding/json"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/test/tier"
)

// TestBenchChain runs each chain benchmark on real clusters. It checks that every measurement is
// present, but does not check the values.
func TestBenchChain(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	tier.NeedProcesses(t)
	fields := strings.Fields("at_ms clean clients cpu_us_per_read cpu_us_per_write dirty figure members mode p50_ms " +
		"p95_ms p99_ms reads_per_s size writes_per_s")
	for _, test := range []struct {
		line  string
		modes string // that must be there, in this order
		has   string // a field that is no null anywhere
	}{
		{"throughput --members 1", "craq,cr,write,cas,raft,raft write", "p50_ms"},
		{"mixed --members 1", "write,craq,cr", "p99_ms"},
		{"split --members 3", "craq", "clean"},
		{"latency --members 2", "clean read,dirty read,write", "p50_ms"},
		{"failure --members 3", "head serving,head out,middle out,tail out,tail serving", "at_ms"},
	} {
		t.Run(test.line, func(t *testing.T) {
			args := append([]string{
				"bench", "chain", "-o", "json", "--size", "100", "--clients", "2", "--duration", "500ms",
			}, strings.Fields(test.line)...)
			cmd := exec.CommandContext(t.Context(), binary, args...)
			var said bytes.Buffer
			cmd.Stderr = &said
			out, err := cmd.Output()
			if err != nil {
				t.Fatalf("%v\n%s", err, said.Bytes())
			}
			var modes []string
			for line := range strings.Lines(string(out)) {
				var o object
				if err := json.Unmarshal([]byte(line), &o); err != nil || !slices.Equal(o.fields(), fields) ||
					o[test.has] == nil {
					t.Fatalf("%s: %v", line, err)
				}
				modes = append(modes, o["mode"].(string))
			}
			wanted := strings.Split(test.modes, ",")
			for _, m := range modes {
				if len(wanted) > 0 && m == wanted[0] {
					wanted = wanted[1:]
				}
			}
			if len(wanted) > 0 {
				t.Errorf("no %q in %q", wanted[0], slices.Compact(modes))
			}
		})
	}
}
