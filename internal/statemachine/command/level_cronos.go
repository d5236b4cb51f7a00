package command

// CronosLevel is the feature level that introduced what the API of CronosDB 1.0 needs: exact
// cancels and moves, catalogue.Group.TrustsOffsets, wire.SessionOpen.Answered, and packed
// deliveries.
const CronosLevel = 10
