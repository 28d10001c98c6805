//! Refuses a plan that would start a service without its data, unless the user has named it.

use std::collections::BTreeSet;

use api::error::Failure;

use crate::model::Plan;

/// Whether `names` has a service's key, or `PROJECT_KEY`.
pub(super) fn is_named(project: &str, key: &str, names: &BTreeSet<String>) -> bool {
    let full_name = format!("{project}_{key}");
    names.iter().any(|name| name.eq_ignore_ascii_case(key) || name.eq_ignore_ascii_case(&full_name))
}

/// Turns the data losses of the `accepted` services into warnings.
pub(super) fn accept(project: &str, accepted: &BTreeSet<String>, plan: &mut Plan) {
    let is_accepted = |key: &str| is_named(project, key, accepted);
    for (key, losses) in plan.data_losses.extract_if(.., |key, _| is_accepted(key)) {
        plan.warnings.extend(losses.iter().map(|loss| format!("{key}: {loss}")));
    }
}

/// Fails if the plan needs a volume to change.
pub(super) fn check_volumes(plan: &Plan) -> Result<(), Failure> {
    if plan.volume_conflicts.is_empty() {
        return Ok(());
    }
    let failure = Failure::new("Docker cannot change a volume, so nothing was changed").hint(
        "restore the settings that `docker volume inspect` shows, or declare the volume \
         `external`; or give it a new name, and copy the data",
    );
    Err(plan.volume_conflicts.iter().fold(failure, Failure::because_of))
}

/// Fails if the plan loses data.
pub(super) fn check(plan: &Plan) -> Result<(), Failure> {
    if plan.data_losses.is_empty() {
        return Ok(());
    }
    let mut failure =
        Failure::new("a service would start without its data, so nothing was changed");
    let mut flags = Vec::new();
    for (key, losses) in &plan.data_losses {
        failure.causes.extend(losses.iter().map(|loss| format!("{key}: {loss}")));
        flags.push(format!("--start-empty {key}"));
    }
    Err(failure.hint(format!(
        "if the mount is new, or you have restored the data or give it up, add `{}`",
        flags.join(" ")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_named_service_may_start_empty() {
        let mut plan = Plan::default();
        for key in ["cache", "db", "queue"] {
            plan.add_data_losses(key, ["starts empty".to_owned()]);
        }
        accept("shop", &["cache".into(), "shop_queue".into(), "other_db".into()].into(), &mut plan);
        assert_eq!(plan.warnings, ["cache: starts empty", "queue: starts empty"]);
        let refusal = check(&plan).expect_err("db is not named");
        assert_eq!(refusal.causes, ["db: starts empty"]);
        assert!(refusal.hint.is_some_and(|hint| hint.ends_with("`--start-empty db`")));
    }
}
