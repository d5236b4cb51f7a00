package history

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
)

// ErrVersion matches the error for an entry whose version is unknown, or does not fit its content.
var ErrVersion = errors.New("the history has an unknown version")

// Decode decodes an entry, and ignores unknown fields.
func Decode(data []byte) (*Entry, error) {
	e := new(Entry)
	err := json.Unmarshal(data, e)
	// In another version, a field may have another type. Unmarshal still decodes the other fields.
	known := e.Version == Version || e.Version == ConvertedVersion
	if e.Restart != nil {
		known = e.Version == RestartVersion
	}
	if e.Version != 0 && !known {
		return nil, fmt.Errorf("%w: %d", ErrVersion, e.Version)
	}
	if err != nil {
		return nil, fmt.Errorf("the entry is invalid: %w", err)
	}
	if e.Version == 0 {
		return nil, errors.New("the entry has no version")
	}
	return e, nil
}

// Encode returns an entry or one of its parts as compact JSON. It fails only if a value in it is
// not JSON.
func Encode[T Entry | Began | Outcome | Result](part *T) ([]byte, error) { return encode(part) }

func encode(value any) ([]byte, error) {
	var buffer bytes.Buffer
	encoder := json.NewEncoder(&buffer)
	encoder.SetEscapeHTML(false) // Escapes would count against the size limit.
	err := encoder.Encode(value)
	return bytes.TrimSuffix(buffer.Bytes(), []byte("\n")), err
}
