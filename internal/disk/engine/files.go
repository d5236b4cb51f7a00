package engine

const (
	unlimitedFiles = 1 << 20 // the value to use if the process has no limit on open files
	otherOpenFiles = 100     // allowance for manifests and for files that are being written

	// manyTables is how many SSTables an engine keeps open if the process may open ampleFiles, so
	// that connections lose nothing. Each open table takes 2 KiB of memory. Reopening a table costs
	// as much as the rest of a read, and a store of 3 GB can have over 2,000 of them.
	manyTables = 4096
	ampleFiles = 20_000
)

// OpenTables returns how many SSTables an engine keeps open.
func OpenTables() int { return openTables(maxOpenFiles()) }

// SpareFiles returns how many file descriptors are left for the rest of the process while the state
// store and the log store are open. The process must not use more, because a flush fails if it
// cannot open its output file.
func SpareFiles() int { return spareFiles(maxOpenFiles()) }

func openTables(limit int) int {
	if limit >= ampleFiles {
		return manyTables
	}
	return storeFiles(limit)
}

func spareFiles(limit int) int { return limit - openTables(limit) - storeFiles(limit) - otherOpenFiles }

// storeFiles returns the number of file descriptors that each store gets at least.
func storeFiles(limit int) int { return min(1024, limit/4) }
