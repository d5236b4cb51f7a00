package audit

import (
	"errors"
	"os"
)

// File appends lines to a file. It reopens the file for each write, which supports log rotation:
// after the file has been renamed or removed, the next write creates a new one.
type File struct {
	Path string
	// Failed is called when a write fails. It is not called again until a write has succeeded.
	Failed func(error)

	failing bool
}

// Write implements io.Writer. It writes all lines or none.
func (f *File) Write(lines []byte) (int, error) {
	err := f.append(lines)
	if err != nil && !f.failing {
		f.Failed(err)
	}
	if f.failing = err != nil; f.failing {
		return 0, err
	}
	return len(lines), nil
}

func (f *File) append(lines []byte) error {
	file, err := os.OpenFile(f.Path, os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	before, err := file.Stat()
	if err == nil {
		if _, err = file.Write(lines); err != nil {
			_ = file.Truncate(before.Size()) // on a full disk, the write may have left a partial line
		}
	}
	return errors.Join(err, file.Close())
}
