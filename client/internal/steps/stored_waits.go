package steps

import (
	"bytes"
	"encoding/json"
	"errors"
	"regexp"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// ErrStoredWait is the error for the record of a task that holds a sleep, a wait for a signal, or
// children. Clients up to 0.5.0 store those.
var ErrStoredWait = errors.New("the job uses a wait of tasks (a sleep, a wait for a signal, or children), " +
	"so a worker of 0.5.0 must finish it")

func isWait(s *almanacv1.JobStep) bool {
	return s.State != almanacv1.StepState_STEP_STATE_DONE || listsChildren(s.Value)
}

// childLists describes the JSON object that each client stores as the step that publishes a task's
// children. The object may also have the members "keys" and "hashes".
var childLists = []struct{ topic, prefix, size string }{
	{"topic", "prefix", "count"},          // Go
	{"originalTopic", "idPrefix", "keys"}, // TypeScript
	{"original_topic", "prefix", "keys"},  // Python
}

var quotedIDPrefix = regexp.MustCompile(`^"[0-9a-f]{32}"$`)

// listsChildren matches strictly, because an application's own step can have any value.
func listsChildren(value []byte) bool {
	if !bytes.Contains(value, []byte(`refix"`)) { // This spares most values their decoding.
		return false
	}
	object := decodeObject(value)
	for _, list := range childLists {
		matches := object[list.topic] != nil && object[list.size] != nil && quotedIDPrefix.Match(object[list.prefix])
		for name := range object {
			switch name {
			case list.topic, list.prefix, list.size, "keys", "hashes":
			default:
				matches = false
			}
		}
		if matches {
			return true
		}
	}
	return false
}

// decodeObject returns the members of a JSON object, or nil for any other value.
func decodeObject(value []byte) (object map[string]json.RawMessage) {
	if json.Unmarshal(value, &object) != nil {
		return nil
	}
	return object
}
