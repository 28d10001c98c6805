//! Resolves a `SERVICE` argument to its project. A service that is on no overlayd network has only
//! a deployment record, so the agent's own lookup does not find it.

use std::collections::BTreeSet;
use std::fmt;

use api::client::{Client, ClientError};
use api::error::Failure;
use api::types::Dialect;
use codes::ErrorCode;
use deploy::{ReplicaSelector, service_names};

use crate::terminal::output::list;

/// A service of a project.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StackService {
    pub(crate) project: String,
    /// The service's Compose key in lower case, as records have it.
    pub(crate) service: String,
}

/// Formats as the full name, `PROJECT_NAME`.
impl fmt::Display for StackService {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}_{}", self.project, self.service)
    }
}

/// Finds a service by its full name, its name or a prefix of its ID, in that order.
pub(crate) async fn resolve_service(client: &Client, text: &str) -> Result<StackService, Failure> {
    if let Some(found) = find_by_name(&stack_services(client).await?, text)? {
        return Ok(found.clone());
    }
    let found = match client.service(text).await {
        Err(error) if error.has_code(ErrorCode::UnknownService) => {
            let released = released_services(client).await?;
            return find_by_name(&released, text)?.cloned().ok_or_else(|| error.into());
        }
        found => found?.service,
    };
    let Some(project) = found.project else {
        return Err(Failure::new(format!("service {} belongs to no stack", found.name))
            .hint("deploy it with `overlayd stack deploy` or `overlayd up`"));
    };
    let service = found.name.strip_prefix(&format!("{project}_")).unwrap_or(&found.name);
    Ok(StackService { service: service.to_lowercase(), project })
}

/// As [`resolve_service`], for an argument that may also be the name of one of its replicas.
pub(crate) async fn resolve_replica(
    client: &Client,
    text: &str,
) -> Result<(StackService, Option<ReplicaSelector>), Failure> {
    match find_replica(client, text).await? {
        Some((service, replica)) => Ok((service, Some(replica))),
        None => Ok((resolve_service(client, text).await?, None)),
    }
}

/// Finds the service of the replica `text`, unless that is no replica's name.
pub(crate) async fn find_replica(
    client: &Client,
    text: &str,
) -> Result<Option<(StackService, ReplicaSelector)>, Failure> {
    if text.contains('.') { replica_among(&stack_services(client).await?, text) } else { Ok(None) }
}

fn replica_among(
    all: &[StackService],
    text: &str,
) -> Result<Option<(StackService, ReplicaSelector)>, Failure> {
    if find_by_name(all, text)?.is_some() {
        return Ok(None);
    }
    let mut ambiguity = None;
    let found = ReplicaSelector::parse(text, |name| {
        find_by_name(all, name).map_err(|failure| ambiguity = Some(failure)).ok()?.cloned()
    });
    ambiguity.map_or(Ok(found), Err)
}

/// The names of the projects of `stack deploy`.
pub(crate) async fn swarm_stacks(client: &Client) -> Result<BTreeSet<String>, ClientError> {
    let all = client.projects().await?.into_iter();
    Ok(all.filter(|project| project.dialect == Dialect::Swarm).map(|stack| stack.name).collect())
}

/// Lists the services of the current releases, which include those that no record lists.
async fn released_services(client: &Client) -> Result<Vec<StackService>, Failure> {
    let mut all = Vec::new();
    for project in client.projects().await? {
        let names = deploy::released_services(client, &project).await.into_iter();
        all.extend(names.map(|service| StackService { project: project.name.clone(), service }));
    }
    Ok(all)
}

/// Lists the services of all projects.
pub(crate) async fn stack_services(client: &Client) -> Result<Vec<StackService>, Failure> {
    let mut all = Vec::new();
    for project in client.projects().await? {
        let names = service_names(&client.project(&project.name).await?).into_iter();
        all.extend(names.map(|service| StackService { project: project.name.clone(), service }));
    }
    Ok(all)
}

fn find_by_name<'a>(
    all: &'a [StackService],
    text: &str,
) -> Result<Option<&'a StackService>, Failure> {
    let mut found: Vec<_> =
        all.iter().filter(|candidate| candidate.to_string().eq_ignore_ascii_case(text)).collect();
    if found.is_empty() {
        found.extend(all.iter().filter(|candidate| candidate.service.eq_ignore_ascii_case(text)));
    }
    if found.len() > 1 {
        let message = format!("{text} is ambiguous: it matches {}", list(found));
        return Err(Failure::bad_request(ErrorCode::Ambiguous, message)
            .hint("use the service's full name or its ID"));
    }
    Ok(found.pop())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_name_wins_and_a_shared_name_is_ambiguous() {
        let all = [("shop", "web"), ("blog", "web"), ("blog", "shop_web"), ("my_app", "db")].map(
            |(project, service)| StackService { project: project.into(), service: service.into() },
        );
        let find = |text| find_by_name(&all, text).map_err(|failure| failure.message);
        assert_eq!(find("shop_Web"), Ok(Some(&all[0])));
        assert_eq!(find("db"), Ok(Some(&all[3])));
        assert_eq!(find("app_db"), Ok(None));
        assert_eq!(find("web"), Err("web is ambiguous: it matches shop_web, blog_web".into()));
    }

    #[test]
    fn a_service_with_a_dot_wins_over_a_replica() {
        let all = [("shop", "web"), ("blog", "web"), ("shop", "db"), ("shop", "db.1")].map(
            |(project, service)| StackService { project: project.into(), service: service.into() },
        );
        let find = |text| replica_among(&all, text).map(|found| Some(found?.1.to_string()));
        assert_eq!(find("DB.2"), Ok(Some("shop_db.2".into())));
        assert_eq!(find("shop_db.1"), Ok(None));
        assert!(find("web.2").is_err());
    }
}
