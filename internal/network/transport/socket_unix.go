//go:build linux || darwin

package transport

import (
	"errors"

	"golang.org/x/sys/unix"
)

// refused reports whether a dial failed because nothing listens at the address.
func refused(err error) bool { return errors.Is(err, unix.ECONNREFUSED) }
