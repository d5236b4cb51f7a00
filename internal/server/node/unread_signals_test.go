package node

import (
	"strings"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/history"
)

func TestSignalRejectsAnInvalidStart(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, new(almanacv1.GroupPolicy))
	p.startWorkflow("a")
	for start, want := range map[string]string{
		`{"args":{},"run":3}`: "unknown field",
		`[]`:                  "JSON object",
		string(history.NewStart([]byte(strings.Repeat("1", history.MaxStartBytes)))): "exceeds the limit",
	} {
		request := &almanacv1.RecordsSignalRequest{Topic: "t", Event: workflowRef("a"), Name: "go", Start: []byte(start)}
		if _, err := p.records().Signal(p.ctx, request); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got the error %v, want %q", err, want)
		}
	}
	if r := p.summary("a"); r.SignalCount != 0 {
		t.Errorf("the job is %v", r)
	}
}
