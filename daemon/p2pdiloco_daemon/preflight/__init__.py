"""Builds, tries and describes a run before it is signed."""
