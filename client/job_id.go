package client

import (
	"encoding/hex"
	"uuid"
)

// newJobID returns a UUIDv7 as 32 hexadecimal digits, the form that all clients use. It starts with
// the time, which keeps the index of IDs compact.
func newJobID() string {
	id := uuid.NewV7()
	return hex.EncodeToString(id[:])
}
