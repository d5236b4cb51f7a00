package client

import (
	"encoding/json"
	"fmt"
	"time"

	"github.com/almanacdb/almanac/client/internal/values"
)

// Duration is a duration in the values of jobs that TypeScript and Python can read. Its JSON is
// text of ISO 8601, such as "PT30S". That of a [time.Duration] is a number of nanoseconds, whose
// unit no other language can know.
type Duration time.Duration

// String formats the duration as [time.Duration] does.
func (d Duration) String() string { return time.Duration(d).String() }

// MarshalJSON implements [json.Marshaler].
func (d Duration) MarshalJSON() ([]byte, error) {
	return json.Marshal(values.FormatDuration(time.Duration(d)))
}

// UnmarshalJSON implements [json.Unmarshaler]. It refuses years and months, which have no fixed
// length.
func (d *Duration) UnmarshalJSON(data []byte) error {
	var text *string
	if json.Unmarshal(data, &text) != nil || text == nil {
		return fmt.Errorf(`a Duration must be text such as "PT30S", but is %.40s`, data)
	}
	parsed, err := values.ParseDuration(*text)
	if err != nil {
		return err
	}
	*d = Duration(parsed)
	return nil
}
