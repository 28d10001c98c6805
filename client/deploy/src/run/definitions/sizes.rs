//! Checks that a service's definition also fits into a record during its update, when it has parts
//! of both versions.

use api::error::Failure;
use api::types::ApplyRequest;
use codes::ErrorCode;

use super::Definitions;
use super::holds::hold_rule;
use crate::model::{ServiceName, ServicePlan};
use crate::output::wrap;
use crate::run::limits::json_bytes;

/// Two versions with less JSON than this are far from the limit, so the agent is not asked.
const SMALL_BYTES: usize = 24 << 10;

impl Definitions<'_> {
    /// Sends the definitions of an update to the agent as dry runs. Each has a hold for every new
    /// container, which is the most that the update can need.
    pub(in crate::run) async fn check_interim_sizes(
        &self,
        plan: &ServicePlan,
    ) -> Result<(), Failure> {
        let name = ServiceName::new(&plan.key);
        let Some(transition) = self.transition(plan) else { return Ok(()) };
        if plan.steps.is_empty() || json_bytes(&[transition.old, transition.new]) < SMALL_BYTES {
            return Ok(());
        }
        let definitions = if transition.changes_contract() {
            vec![transition.only_old(), transition.only_new()]
        } else {
            vec![transition.both()]
        };
        let starts = plan.steps.iter().filter(|step| step.new.is_some()).count();
        for definition in definitions {
            let mut definition = self.with_standby(&definition);
            definition.weights.extend((0..starts).map(|tag| hold_rule(&format!("{tag:016x}"))));
            let services = vec![definition];
            let request =
                ApplyRequest { services, prune: false, dry_run: true, ..self.request.clone() };
            // Any other refusal may be due to the services that this request omits.
            if let Err(cause) = self.cluster.retry(|| self.cluster.agent.apply(&request)).await
                && (cause.code == ErrorCode::BadService || cause.code == ErrorCode::BadRecord)
            {
                let message =
                    format!("{name} needs the settings of both versions during its update");
                let hint = "first deploy it with fewer labels, aliases or list entries";
                return Err(wrap(message, cause, hint));
            }
        }
        Ok(())
    }
}
