package cli

import (
	"log/slog"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/internal/core/printable"
)

// Logger returns the log of a command that runs until it is stopped. It writes to stderr, in the
// format that --output selects.
func (a *App) Logger() *slog.Logger {
	if a.JSON() {
		return slog.New(slog.NewJSONHandler(printable.JSONWriter{To: a.Err}, nil))
	}
	return slog.New(slog.NewTextHandler(a.Err, nil))
}

// ErrorAttr returns the log attributes of an error: the text, reason and remedy that a command
// would print if it ended with that error.
func ErrorAttr(err error) slog.Attr {
	f := describe(&cobra.Command{}, err)
	return slog.Group("", "error", f.Error, "reason", f.Reason, "remedy", f.Remedy)
}
