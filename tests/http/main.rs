//! Tests of the HTTP gateway against real processes.
