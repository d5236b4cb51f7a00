//go:build !unix

package datadir

import (
	"errors"
	"os"
	"runtime"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// checkPlatform returns an error, because the disk operations that a node relies on are untested on
// this operating system.
func checkPlatform() error {
	return fault.New(fault.Unimplemented, "nodes run on Linux and macOS, not on %s", runtime.GOOS).
		WithRemedy(
			"run the node on Linux or macOS; all other commands work on this operating system if you pass --endpoints")
}

func lock(*os.File) (held bool, err error) { return false, errors.ErrUnsupported }

func unlock(*os.File) {}
