//go:build plant

package mutation

import (
	"os"
	"strconv"
)

// Built says whether this build can switch on bugs.
const Built = true

// enabled says of each bug whether it is on. ALMANAC_PLANT has the number of the one that is on at
// the start.
var enabled = func() (on [256]bool) {
	if b, err := strconv.ParseUint(os.Getenv("ALMANAC_PLANT"), 10, 8); err == nil {
		on[b] = true
	}
	return on
}()

// On says whether a bug is switched on.
//
//go:noinline
func On(b Bug) bool { return enabled[b] }

// Set switches on these bugs and switches off all others. Don't call it while the product runs,
// because nothing guards enabled.
func Set(bugs ...Bug) {
	enabled = [256]bool{}
	for _, b := range bugs {
		enabled[b] = true
	}
}
