// Package golden checks that the current version can read the data of earlier releases. It stores
// small data directories that those releases wrote, with the results of queries that they served.
// Its test starts current nodes on copies of the directories and repeats the queries. Then it
// writes, publishes, subscribes and acks on each copy. The package contains only tests.
//
// To add a release, or a kind of data that a release can store, change its scenario in make_test.go
// and run
//
//	go test ./internal/test/golden -run 'TestMake/^RELEASE$' -make
//
// This builds the release from the repository's history, runs the scenario on its nodes, stops them
// and archives their directories.
//
// TestRecordJobs likewise records unfinished workflows and an outbox with waiting rows, which the
// current worker and relay must finish. It needs PostgreSQL. TestRecordBackups then records a full,
// an incremental and an encrypted backup, which the current version must restore. The recorders use
// the current client, so they run only with releases that it supports.
package golden
