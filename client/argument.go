package client

import (
	"encoding/json"
	"errors"
	"fmt"
	"math"

	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// encodeArgument returns the payload of a job, in the format of docs/developing/tasks.md.
func encodeArgument[A any](argument A) ([]byte, error) {
	if _, none := any(argument).(struct{}); none {
		return []byte("{}"), nil
	}
	data, err := encodeValue("the task's argument", &argument, math.MaxInt)
	return fmt.Appendf(nil, `{"args":[%s]}`, data), err
}

// decodeArgument reverses encodeArgument. Only a cron run may omit an argument that the task takes.
func decodeArgument[A any](payload []byte, cron bool) (zero A, _ error) {
	const what = "the task's arguments"
	args, err := decodeArguments(payload)
	_, takesNone := any(zero).(struct{})
	switch {
	case err != nil:
		return zero, rpcerr.Invalid("cannot decode %s: %v", what, err)
	case len(args) == 0 && (cron || takesNone):
		return zero, nil
	case len(args) != 1:
		return zero, rpcerr.Invalid("cannot decode %s: there are %d, but a task in Go takes one", what, len(args))
	case string(args[0]) == "null" && !nullable[A]():
		return zero, rpcerr.Invalid("cannot decode %s: null is not a value of type %T", what, zero)
	}
	return decodeValue[A](what, args[0])
}

// nullable reports whether null stands for a value of A. The JSON decoder accepts it for any type.
func nullable[A any]() bool {
	data, err := json.Marshal(new(A))
	return err == nil && string(data) == "null"
}

// decodeArguments returns the arguments in a payload. Python's keyword arguments count as one more.
func decodeArguments(payload []byte) (args []json.RawMessage, _ error) {
	if len(payload) == 0 {
		return nil, nil
	}
	var call, kwargs map[string]json.RawMessage
	if json.Unmarshal(payload, &call) != nil || call == nil {
		return nil, errors.New("the payload is not a JSON object")
	}
	for key, value := range call {
		switch key {
		case "args":
			if json.Unmarshal(value, &args) != nil || args == nil {
				return nil, errors.New(`"args" is not an array`)
			}
		case "kwargs":
			if json.Unmarshal(value, &kwargs) != nil || kwargs == nil {
				return nil, errors.New(`"kwargs" is not an object`)
			}
		default:
			return nil, fmt.Errorf(`the payload has the key %.64q, but only "args" and "kwargs" are allowed`, key)
		}
	}
	if len(kwargs) > 0 {
		args = append(args, call["kwargs"])
	}
	return args, nil
}
