//! Automatic cluster formation: the failures that its safety rules prevent, and the situations in
//! `docs/reference/deployment.md`. Every test ends by checking the number of clusters and all acknowledged writes.

mod checks;
mod fleet;
mod founding;
mod lost_disks;
mod registry;
mod secrets;
