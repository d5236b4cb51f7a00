package engine

const (
	unlimitedFiles = 1 << 20 // the value to use if the process has no limit on open files
	maxOpenTables  = 1024    // SSTables that an engine keeps open, if the process's limit allows
	otherOpenFiles = 50      // allowance for logs, manifests and files that are being written
)

// OpenTables returns how many SSTables an engine keeps open.
func OpenTables() int { return min(maxOpenTables, maxOpenFiles()/4) }

// SpareFiles returns how many file descriptors are left for the rest of the process while the given
// number of engines are open. The process must not use more, because a flush fails if it cannot
// open its output file.
func SpareFiles(engines int) int { return maxOpenFiles() - engines*(OpenTables()+otherOpenFiles) }
