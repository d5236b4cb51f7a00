package events

import (
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
)

func TestStoredTextMarksHiddenGuard(t *testing.T) {
	if text := storedText("mail", &client.StoredEvent{OnlyIfHidden: true}, time.UTC); !strings.Contains(text,
		"only if (hidden)") {
		t.Errorf("the event looks as if it had no guard: %s", text)
	}
}
