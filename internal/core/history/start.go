package history

import (
	"encoding/json"
	"errors"
	"fmt"
)

// A *start* has the arguments of a call of signalOrStart. It is a [Restart] without `run`, so a
// node can begin a run with it.

// MaxStartBytes leaves room for the rest of an entry of 256 KiB.
const MaxStartBytes = 255 << 10

// NewStart returns the start with a job's payload, which must be JSON.
func NewStart(payload []byte) []byte { return fmt.Appendf(nil, `{"args":%s}`, payload) }

// CheckStart returns an error unless [RestartEntry] can use a start.
func CheckStart(start []byte) error {
	fields, err := decodeJSON[map[string]json.RawMessage](start)
	if err != nil || start[0] != '{' || fields["args"] == nil {
		return errors.New(`it must be a JSON object with the field "args"`)
	}
	for name := range fields {
		if name != "args" && name != "unset" {
			return fmt.Errorf("it has the unknown field %q", name)
		}
	}
	return nil
}

// RestartEntry returns the first entry of a run with a start. All replicas must produce the same
// bytes in every release, so it uses no JSON encoder.
func RestartEntry(run uint32, start []byte) []byte {
	return fmt.Appendf(nil, `{"version":%d,"restart":{"run":%d,%s}`, RestartVersion, run, start[1:])
}
