package faultfs

import (
	"errors"
	"io/fs"
	"os"
	"strings"
)

// Image copies the directory of stores that are in use, as a crash at one moment would leave it. to
// must not exist, or be empty.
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
		// else a store may have named a new file that is not in the copy, or removed one that is
		// needed for it
		if before == after {
			return err
		}
		if err := os.RemoveAll(to); err != nil {
			return err
		}
	}
}

// files lists the files of stores, and the lengths of those that name others.
func files(dir string) (list string, err error) {
	var b strings.Builder
	err = fs.WalkDir(os.DirFS(dir), ".", func(name string, d fs.DirEntry, err error) error {
		if errors.Is(err, fs.ErrNotExist) {
			return nil // removed meanwhile, which the next list shows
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
