// Package socket makes small reads and writes on TCP connections cheaper.
//
// Go's sockets never block, but the standard library announces each call to the scheduler as if it
// might. In a node that was idle, this wakes the runtime's monitor thread, which then polls every
// 20 µs, and hands the caller's processor to another thread if the call is still running. That
// costs more than the call itself, and most of all when the machine is short of CPU time.
//
// The monitor thread also preempts goroutines. It still wakes for the process's next timer and for
// any other system call, so only a long computation that follows an idle period is preempted later.
package socket
