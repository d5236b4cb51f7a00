package command

// IncarnationLevel is the feature level that introduced rbac.User.Incarnation.
const IncarnationLevel = 5
