//! Background services of a node.
