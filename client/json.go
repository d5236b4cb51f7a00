package client

import (
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"fmt"

	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/steps"
	"github.com/almanacdb/almanac/client/internal/values"
)

// These are the cluster's limits on the records of jobs.
const (
	maxValueBytes     = 256 << 10
	maxProgressBytes  = 4 << 10
	maxJobsPerRequest = 1000
)

// encodeValue encodes v as JSON. The argument `what` names the value in errors.
func encodeValue(what string, v any, maxBytes int) ([]byte, error) {
	data, err := values.Encode(v)
	if err != nil {
		return nil, errUnencodable(what, err)
	}
	if len(data) > maxBytes {
		return nil, &Error{
			Reason:  ReasonTooLarge,
			Message: fmt.Sprintf("%s has %d bytes, which exceeds the limit of %d KiB", what, len(data), maxBytes>>10),
			Remedy:  "store the value elsewhere, and keep only a reference to it",
		}
	}
	return data, nil
}

// checkType refuses a type of which JSON loses a part, before a function has computed its value.
func checkType[T any](what string) error {
	if err := values.CheckType[T](); err != nil {
		return errUnencodable(what, err)
	}
	return nil
}

func errUnencodable(what string, cause error) error {
	return rpcerr.Invalid("cannot encode %s as JSON: %v", what, cause)
}

// compactJSON encodes a value without any checks.
func compactJSON(v any) ([]byte, error) {
	return jsonv2.Marshal(v, json.DefaultOptionsV1(), jsontext.EscapeForHTML(false))
}

func encodeResult[R any](result R) ([]byte, error) {
	data, err := encodeValue("the job's result", &result, maxValueBytes)
	if err != nil {
		return nil, steps.Unstorable(err)
	}
	return data, nil
}

// decodeValue decodes JSON. Empty data stands for no value, and yields the zero value.
func decodeValue[T any](d values.Decoding, what string, data []byte) (v T, _ error) {
	if len(data) == 0 {
		return v, nil
	}
	v, err := d.Decode[T](data)
	if err != nil {
		return v, rpcerr.Invalid("cannot decode %s: %v", what, err)
	}
	return v, nil
}
