package audit

import (
	"errors"
	"os"
)

// File appends lines to a file. It opens the file for each write: so once somebody has renamed or
// removed it, the next line begins a new one.
type File struct {
	Path string
	// Failed is called when lines get lost, once until writing works again.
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
			_ = file.Truncate(before.Size()) // a full disk may have taken half a line
		}
	}
	return errors.Join(err, file.Close())
}
