//! The cases that are known to fail. The models describe the right result, and this list says why it is not reached yet.

use super::cases::{Case, Problem, WRONG_RESULT};

pub struct Pending {
    pub cases: &'static [&'static str],
    /// Each difference from the model must contain one of these texts, so that the entry hides no other fault. If there
    /// are no differences, the summary of the problem must.
    pub symptoms: &'static [&'static str],
    pub reason: &'static str,
}

pub const PENDING: &[Pending] = &[
    Pending {
        cases: &["restore --from history / keys from before a default TTL / normal"],
        symptoms: &["key 0:/k/"],
        reason: "a permanent key returns from history with the default TTL of its class",
    },
    Pending {
        cases: &["restore --from history after FLUSHALL / everything / normal"],
        symptoms: &["key 3:"],
        reason: "a restore from history covers only database 0",
    },
    Pending {
        cases: &[
            "restore --from history after a drop / a graph / normal",
            "restore --from history after a drop / a view / normal",
        ],
        symptoms: &["schema /o/ is absent", "view /n/ is absent"],
        reason: "a restore from history brings back the rows of a dropped graph or view, but not its definition",
    },
];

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
