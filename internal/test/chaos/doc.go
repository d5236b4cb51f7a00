// Package chaos contains fault-injection tests in the style of Jepsen. They run clusters of the
// almanac binary, with each node in its own network namespace. While clients of both APIs work,
// the tests kill and freeze processes, cut links in one or both directions, drop packets and step
// wall clocks. A run passes only if there is evidence that each fault took effect, the cluster
// makes progress between the faults, and package lincheck accepts the history. The package contains
// only tests, and they require root on Linux and ALMANAC_CHAOS=1.
//
// The tests need the build tag e2e.
package chaos
