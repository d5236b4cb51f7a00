//go:build !unix

package datadir

import (
	"errors"
	"os"
	"runtime"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// checkPlatform returns an error: nobody has tested on this system what nodes need of a disk.
func checkPlatform() error {
	return fault.New(fault.Unimplemented, "nodes run on Linux and macOS, not on %s", runtime.GOOS).
		WithRemedy("run the node there; every other command works here, with --endpoints")
}

func lock(*os.File) (held bool, err error) { return false, errors.ErrUnsupported }
