//! Merges the health that a container engine reports with the verdicts of service checks. Pure.

use gossip::EndpointId;
use gossip::service::Health;

use super::records::{ENGINE_OUTPUT, Verdicts};
use super::state::Verdict;
use crate::docker_engine::Containers;

/// Adds the health that the engine reports to `verdicts`. As in Compose, a service's own check
/// overrides the container's. `reported` is `None` until the engine has been asked.
pub(super) fn add<'a>(
    verdicts: &mut Verdicts,
    engines: impl IntoIterator<Item = &'a EndpointId>,
    reported: Option<&Containers>,
) {
    for id in engines {
        // A check that runs a command has no verdict without Docker.
        if reported
            .and_then(|reported| reported.get(id))
            .is_some_and(|container| container.has_exited)
        {
            let output = "the container exited while Docker is down".into();
            verdicts.insert(*id, Some(Verdict { health: Health::Unhealthy, output }));
        }
        let verdict = match reported.map(|reported| reported.get(id).and_then(|info| info.health)) {
            None => None,
            Some(Some(health)) => Some(Verdict { health, output: ENGINE_OUTPUT.into() }),
            // The container has no `HEALTHCHECK`.
            Some(None) => continue,
        };
        verdicts.entry(*id).or_insert(verdict);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::docker_engine::ContainerInfo;

    #[test]
    fn engine_health_applies_when_no_service_has_a_check() {
        let id = |n| EndpointId::from_bytes([n; 16]);
        let ids = [id(1), id(2), id(3)];
        let checked = Some(Verdict { health: Health::Healthy, output: "200 OK".into() });
        let checks = Verdicts::from([(id(1), checked.clone())]);

        let mut verdicts = checks.clone();
        add(&mut verdicts, &ids, None);
        assert_eq!(verdicts, [(id(1), checked.clone()), (id(2), None), (id(3), None)].into());

        let mut verdicts = checks;
        let info = |health| ContainerInfo {
            id: "c0ffee".into(),
            health,
            is_paused: false,
            has_exited: false,
        };
        let ill = info(Some(Health::Unhealthy));
        let reported = [(id(1), ill.clone()), (id(2), ill), (id(3), info(None))].into();
        add(&mut verdicts, &ids, Some(&reported));
        assert_eq!(verdicts.len(), 2, "the third has no check");
        assert_eq!(verdicts[&id(1)], checked);
        assert_eq!(
            verdicts[&id(2)].as_ref().map(|reported| reported.health),
            Some(Health::Unhealthy)
        );

        let exited = [(id(1), ContainerInfo { has_exited: true, ..info(None) })].into();
        add(&mut verdicts, &ids, Some(&exited));
        assert_eq!(
            verdicts[&id(1)].as_ref().map(|reported| reported.health),
            Some(Health::Unhealthy)
        );
    }
}
