package retry

import (
	"maps"
	"os"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// Clients in other languages are written from the manual.
func TestManualListsTheRetryRules(t *testing.T) {
	page, err := os.ReadFile("../../../clients/writing-a-client.md")
	if err != nil {
		t.Fatal(err)
	}
	scopes := map[string]scope{"always": always, "never": never, "if repeatable or not sent": ifRepeatable}
	documented := make(map[rpcerr.Reason]rule)
	_, section, _ := strings.Cut(string(page), "## How a client retries")
	section, _, _ = strings.Cut(section, "\n## ")
	for line := range strings.Lines(section) {
		if cells := strings.Split(strings.Trim(line, "| \n"), " | "); strings.HasPrefix(line, "| `") {
			for reason := range strings.SplitSeq(strings.ReplaceAll(cells[0], "`", ""), ", ") {
				documented[rpcerr.Reason(reason)] = rule{scopes[cells[1]], cells[2] == "yes", cells[3] == "yes"}
			}
		}
	}
	if !maps.Equal(documented, rules) {
		t.Errorf("the manual lists %v, but the client uses %v", documented, rules)
	}
}
