"""Topics, events and schedules, and the records and results of their jobs."""
