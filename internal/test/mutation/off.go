//go:build !plant

package mutation

// Built says whether this build can switch on bugs. That needs the build tag "plant".
const Built = false

// On always returns false in this build.
func On(Bug) bool { return false }

// Set does nothing in this build.
func Set(...Bug) {}
