//! Tests of the client against an in-memory cluster that applies writes with the real state machine.

mod network;
mod fake;
mod batches;
mod reads;
mod shared_writes;
mod txns;
mod writes;
