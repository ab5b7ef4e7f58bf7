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
        cases: &["restore --overwrite / a graph / normal"],
        symptoms: &["graph /o/ is \"inconsistent\""],
        reason: "a restore does not repair a graph, so an ordered edge that changed after the backup is listed twice",
    },
    Pending {
        cases: &[
            "restore --overwrite / available writes / normal",
            "restore --as / available writes / normal",
        ],
        symptoms: &["must be refused"],
        reason: "under writes=available, a restore from a backup writes plain values, but one from history is refused",
    },
    Pending {
        cases: &["restore into a new cluster / everything / interrupted"],
        symptoms: &["class /"],
        reason: "a restore is resumed with --overwrite, which only prints the commands that set the missing classes",
    },
    Pending {
        cases: &["restore of the log into a new cluster / everything / normal"],
        symptoms: &["functions is", "view /n/ is absent"],
        reason: "the backup log has no definitions, so the functions are those of the last backup, and views are lost",
    },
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
