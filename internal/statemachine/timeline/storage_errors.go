package timeline

import "github.com/almanacdb/almanac/internal/core/fault"

// fatal wraps a storage error as fault.Internal, so that the caller cannot mistake it for a
// rejected command. A command can be rejected only during validation, before its first write. fatal
// returns a fault.Corrupt error unchanged.
func fatal(err error) error {
	if err == nil {
		return nil
	}
	if fault.KindOf(err) == fault.Corrupt {
		return err
	}
	return fault.Wrap(fault.Internal, err, "cannot read or write the range's state")
}

// corruptRecord wraps a decoding error as fault.Corrupt. Even an unknown format version counts as
// corruption, because nodes write a new format only after all nodes can read it (K12).
func corruptRecord(err error, format string, args ...any) error {
	return fault.Wrap(fault.Corrupt, err, format, args...)
}
