"""Reads, scans and watches of keys."""
