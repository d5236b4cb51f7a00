package store

// StateBytes estimates the size of the state store's files. It excludes the memtables.
func (s *Store) StateBytes() (uint64, error) { return s.opts.Engine.DiskUsage(nil, nil) }
