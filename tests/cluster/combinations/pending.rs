//! The cases that are known to fail. The models describe the right result, and this list says why it is not reached yet.

use super::cases::Case;

pub struct Pending {
    pub cases: &'static [&'static str],
    /// Text of the expected failure, so that the entry hides no other one.
    pub symptom: &'static str,
    pub reason: &'static str,
}

pub const PENDING: &[Pending] = &[];

pub fn find(case: &Case) -> Option<&'static Pending> {
    let name = case.to_string();
    PENDING.iter().find(|pending| pending.cases.contains(&name.as_str()))
}
