package engine

// NewInMemory returns an engine of package memengine. That package imports this one, so the
// external tests set the variable.
var NewInMemory func() Engine
