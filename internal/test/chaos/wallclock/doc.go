// Package wallclock shifts the wall clock of one running process, as a faulty time service would
// for a whole machine. It changes only CLOCK_REALTIME, not monotonic time. It patches the process's
// private copy of the kernel's vDSO, through which Go reads clocks. It works on Linux on amd64, and
// needs permission to write to the memory of the process. Only tests use it.
package wallclock
