"""The conformance harness. README.md describes what it does."""
