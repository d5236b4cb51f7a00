package grpcapi

// Limits returns the limits that the server enforces, with the defaults filled in.
func (s *Server) Limits() Limits { return *s.limits }
