// Package e2e contains end-to-end tests, which run the almanac binary as a user would. They kill,
// stop and restart the processes of a cluster while clients work, and check the results that the
// clients received. Other tests compare Almanac's behaviour with etcd's. The package contains only
// tests, and they require ALMANAC_E2E=1.
//
// Most tests run in parallel, because they spend most of their time waiting. Tests that check
// latency or capacity run alone.
//
// The tests need the build tag e2e.
package e2e
