package faultfs

import (
	"errors"
	"io/fs"
	"os"
	"strings"
)

// Image takes a crash-consistent copy of the directory from, whose stores are in use. The directory
// to must be empty or must not exist.
func Image(to, from string) error {
	for {
		before, err := files(from)
		if err != nil {
			return err
		}
		err = os.CopyFS(to, os.DirFS(from))
		after, listErr := files(from)
		if listErr != nil {
			return listErr
		}
		// If the listing changed during the copy, the copy is retried. A store's manifest may refer
		// to a new file that was not copied, or the store may have deleted a file that the copy
		// needs.
		if before == after {
			return err
		}
		if err := os.RemoveAll(to); err != nil {
			return err
		}
	}
}

// files lists the files in dir, with the modification time of each Pebble manifest.
func files(dir string) (list string, err error) {
	var b strings.Builder
	err = fs.WalkDir(os.DirFS(dir), ".", func(name string, d fs.DirEntry, err error) error {
		if errors.Is(err, fs.ErrNotExist) {
			return nil // deleted concurrently; the next listing will differ
		}
		b.WriteString(name + "\n")
		if err == nil && strings.Contains(name, "MANIFEST") {
			var info fs.FileInfo
			if info, err = d.Info(); err == nil {
				b.WriteString(info.ModTime().String() + "\n")
			} else if errors.Is(err, fs.ErrNotExist) {
				return nil
			}
		}
		return err
	})
	return b.String(), err
}
