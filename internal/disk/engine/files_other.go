//go:build !unix

package engine

func maxOpenFiles() int { return unlimitedFiles }
