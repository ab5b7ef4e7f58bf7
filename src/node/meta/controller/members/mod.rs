//! The members of the cluster: their admission, labels, removal and upgrade.

pub mod tokens;
pub mod nodes;
pub mod formation;
pub mod labels;
pub mod upgrade;
