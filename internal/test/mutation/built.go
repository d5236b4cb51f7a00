package mutation

// Built reports whether this build contains the mutations. The overlay replaces this file with one
// in which Built is true.
const Built = false
