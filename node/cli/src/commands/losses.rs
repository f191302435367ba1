//! How the commands that remove something say what that costs (`commands-ask-first`).

use meridian_admin_api::loss_in_words;

use crate::output::remark;

/// The lines that follow the first one of a dry run. Each begins with a line break.
pub(super) fn cost(losses: &[String], no_longer_survives: &[String]) -> String {
    let lines = |heading: &str, items: &[String]| match items {
        [] => String::new(),
        _ => format!("\n{heading}\n  - {}", items.join("\n  - ")),
    };
    lines("This may lose:", losses) + &lines("The cluster will no longer survive:", no_longer_survives)
}

/// Names what an option has accepted. Call it before the request that gives it up.
pub(super) fn announce(losses: &[String]) {
    if !losses.is_empty() {
        remark(format!("warning: {}", loss_in_words(losses)));
    }
}
