// Package golden keeps small data directories that released versions wrote, and what those versions
// answered about them. Its test opens copies with today's nodes and asks the same questions. Then
// it writes, publishes, subscribes and acks on each of them. It contains only tests.
//
// To add a release, or a kind of data that it can store, change its story in make_test.go and run
//
//	go test ./internal/test/golden -run 'TestMake/^RELEASE$' -make
//
// That builds the releases from the repository's history, has their nodes write the directories,
// and stops them.
package golden
