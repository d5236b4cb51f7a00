package node

import (
	"log/slog"
	"time"

	"github.com/almanacdb/almanac/internal/disk/audit"
	"github.com/almanacdb/almanac/internal/server/logging"
)

// auditor owns the node's audit log. It writes asynchronously, so no request waits for the disk.
type auditor struct {
	log   *audit.Log // nil if auditing is disabled
	lines *logging.Writer
}

// open starts the audit log if a path is configured. It writes a first entry immediately, which
// reveals whether the file is writable.
func (a *auditor) open(path string, log *slog.Logger) {
	if path == "" {
		return
	}
	a.lines = logging.New(&audit.File{Path: path, Failed: func(err error) {
		log.Warn("cannot write the audit log; entries are lost until it is writable again", "err", err)
	}})
	a.log = audit.New(a.lines, time.Now)
	a.lines.OnDropped(a.log.Lost)
	a.log.Add(audit.Entry{Method: "almanac start", Outcome: audit.Done})
}

// lost returns how many lines could not be written.
func (a *auditor) lost() uint64 {
	if a.lines == nil {
		return 0
	}
	return a.lines.Dropped()
}

// close flushes the remaining entries, waiting at most a second for the disk.
func (a *auditor) close() {
	if a.log != nil {
		a.log.FlushRepeats()
		a.lines.Close(time.Second)
	}
}
