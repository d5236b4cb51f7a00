//go:build nosync

package engine

const Syncs = false
