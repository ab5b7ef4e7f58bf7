"""Code generated from proto/nomad/v1 by the script `generate`."""
