package client

import (
	"bytes"
	"encoding/json"
	"fmt"

	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/steps"
)

// These are the cluster's limits on the records of jobs.
const (
	maxValueBytes     = 256 << 10
	maxProgressBytes  = 4 << 10
	maxJobsPerRequest = 1000
)

// encodeValue encodes v as JSON. The argument `what` names the value in errors.
func encodeValue(what string, v any, maxBytes int) ([]byte, error) {
	var buffer bytes.Buffer
	encoder := json.NewEncoder(&buffer)
	encoder.SetEscapeHTML(false) // Escapes would count against the limit.
	if err := encoder.Encode(v); err != nil {
		return nil, rpcerr.Invalid("cannot encode %s as JSON: %v", what, err)
	}
	data := bytes.TrimSuffix(buffer.Bytes(), []byte("\n"))
	if len(data) > maxBytes {
		return nil, &Error{
			Reason:  ReasonTooLarge,
			Message: fmt.Sprintf("%s has %d bytes, which exceeds the limit of %d KiB", what, len(data), maxBytes>>10),
			Remedy:  "store the value elsewhere, and keep only a reference to it",
		}
	}
	return data, nil
}

func encodeResult[R any](c *Client, result R) ([]byte, error) {
	c.warnIfLossy(&result)
	data, err := encodeValue("the job's result", &result, maxValueBytes)
	if err != nil {
		return nil, steps.Unstorable(err)
	}
	return data, nil
}

// decodeValue decodes JSON. Empty data stands for no value, and yields the zero value.
func decodeValue[T any](what string, data []byte) (v T, _ error) {
	if len(data) == 0 {
		return v, nil
	}
	if err := json.Unmarshal(data, &v); err != nil {
		return v, rpcerr.Invalid("cannot decode %s: %v", what, err)
	}
	return v, nil
}
