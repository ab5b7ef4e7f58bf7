//! The cases that are known to fail. The models describe the right result, and this list says why it is not reached yet.

use super::cases::{Case, Problem, WRONG_RESULT};

pub struct Pending {
    pub cases: &'static [&'static str],
    /// Each difference from the model must contain one of these texts, so that the entry hides no other fault. If there
    /// are no differences, the summary of the problem must.
    pub symptoms: &'static [&'static str],
    pub reason: &'static str,
}

pub const PENDING: &[Pending] = &[];

impl Pending {
    pub fn explains(&self, problem: &Problem) -> bool {
        let is_symptom = |text: &String| self.symptoms.iter().any(|symptom| text.contains(symptom));
        match &problem.differences[..] {
            [] => is_symptom(&problem.summary),
            differences => problem.summary == WRONG_RESULT && differences.iter().all(is_symptom),
        }
    }
}

pub fn find(case: &Case) -> Option<&'static Pending> {
    let name = case.to_string();
    PENDING.iter().find(|pending| pending.cases.contains(&name.as_str()))
}
