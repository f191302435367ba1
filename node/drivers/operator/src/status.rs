//! The `Ready` condition of a resource, and the problems that it reports.

use serde_json::{Value, json};

/// Why a resource is not ready, or why the operator can't start.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Problem {
    pub(crate) reason: Reason,
    message: String,
}

/// The names are part of the interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
pub(crate) enum Reason {
    Invalid,
    NotFound,
    NotOwned,
    Conflict,
    ForeignSecret,
    Disabled,
    Unavailable,
    KubernetesError,
}

impl Reason {
    pub fn because(self, message: impl ToString) -> Problem {
        Problem { reason: self, message: message.to_string() }
    }
}

impl From<kube::Error> for Problem {
    fn from(error: kube::Error) -> Self {
        let cause = match error {
            kube::Error::Api(status) => status.message,
            other => other.to_string(),
        };
        Reason::KubernetesError.because(format!("Kubernetes: {cause}"))
    }
}

/// The status after a pass. A successful pass gives the fields beside the condition.
///
/// A message that alone differs is not a change: each change causes another pass, and messages may vary without end.
pub(crate) fn next(old: &Value, generation: Option<i64>, outcome: &Result<Value, Problem>, now: &str) -> Value {
    let (mut status, ready, reason, message) = match outcome {
        Ok(fields) => (fields.clone(), "True", json!("Reconciled"), ""),
        Err(problem) => (old.clone(), "False", json!(problem.reason), problem.message.as_str()),
    };
    let before = &old["conditions"][0];
    let condition = if before["reason"] == reason && before["observedGeneration"].as_i64() == generation {
        before.clone()
    } else {
        let since = before["lastTransitionTime"].as_str().filter(|_| before["status"] == ready).unwrap_or(now);
        json!({
            "type": "Ready", "status": ready, "reason": reason, "message": message,
            "observedGeneration": generation, "lastTransitionTime": since,
        })
    };
    status["conditions"] = json!([condition]);
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_problem_changes_nothing_and_only_a_transition_moves_the_time() {
        let failed = next(&Value::Null, Some(1), &Err(Reason::Unavailable.because("node 1")), "first");
        assert_eq!(next(&failed, Some(1), &Err(Reason::Unavailable.because("node 2")), "second"), failed);
        let other = next(&failed, Some(1), &Err(Reason::NotOwned.because("taken")), "second");
        assert_eq!(other["conditions"][0]["message"], "taken");
        assert_eq!(other["conditions"][0]["lastTransitionTime"], "first");
        let ready = next(&other, Some(1), &Ok(json!({})), "third");
        assert_eq!(ready["conditions"][0]["lastTransitionTime"], "third");
    }
}
